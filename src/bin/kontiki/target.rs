//! Selects the cluster: a config file, or plain addresses. A flag overrides a variable.

use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args};
use kontiki::{Config, Error};
use serde_json::json;

use crate::output::Failure;

pub const DEFAULT_CONFIG: &str = "cluster.json";

/// The flags that name a cluster. All values are texts, so that an unused variable is never an error.
#[derive(Args)]
pub struct Flags {
    /// The config file of the cluster
    #[arg(short, long, global = true, env = "KONTIKI_CONFIG", default_value = DEFAULT_CONFIG)]
    config: PathBuf,
    /// The addresses of some nodes, instead of a config file
    #[arg(long = "nodes", global = true, env = "KONTIKI_NODES", value_name = "HOST:PORT,...")]
    addresses: Vec<String>,
    /// With --nodes: the file that contains the secret of the cluster
    #[arg(long, global = true, env = "KONTIKI_SECRET_FILE", hide_env_values = true)]
    #[arg(value_name = "FILE")]
    secret_file: Option<String>,
    /// With --nodes: the name of the cluster, if its config has the key cluster
    #[arg(long, global = true, env = "KONTIKI_CLUSTER", value_name = "NAME")]
    cluster: Option<String>,
}

pub enum Target {
    File(PathBuf),
    Addresses { addresses: Vec<String>, secret_file: Option<String>, cluster: Option<String> },
}

impl Flags {
    /// Returns the cluster for a command that is a remote client.
    pub fn target(&self, matches: &ArgMatches) -> Result<Target, Failure> {
        let lists = self.addresses.iter().flat_map(|list| list.split(','));
        let addresses = Vec::from_iter(lists.filter(|it| !it.trim().is_empty()).map(String::from));
        let is_variable = |id| matches.value_source(id) == Some(ValueSource::EnvVariable);
        // An empty variable counts as unset.
        let is_unset = addresses.is_empty() && is_variable("addresses");
        let source = matches.value_source("addresses").filter(|_| !is_unset);
        let value = |id, text: &Option<String>| {
            text.clone().filter(|text| !text.is_empty() || !is_variable(id))
        };
        if source < matches.value_source("config") {
            self.file(matches).map(Target::File)
        } else if source > matches.value_source("config") {
            let secret_file = value("secret_file", &self.secret_file);
            Ok(Target::Addresses {
                addresses,
                secret_file,
                cluster: value("cluster", &self.cluster),
            })
        } else if is_variable("config") {
            Err(invalid("KONTIKI_NODES and KONTIKI_CONFIG are both set; pass --nodes or --config"))
        } else {
            Err(invalid("--nodes cannot be combined with --config; pass only one of them"))
        }
    }

    /// Returns the path for a command that needs a config file. The variables for addresses have no
    /// effect then.
    pub fn file(&self, matches: &ArgMatches) -> Result<PathBuf, Failure> {
        let is_flag = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        if is_flag("addresses") {
            Err(invalid("this command needs a config file; pass --config instead of --nodes"))
        } else if is_flag("secret_file") {
            Err(invalid("--secret-file needs --nodes; a config file has the key secret_file"))
        } else if is_flag("cluster") {
            Err(invalid("--cluster needs --nodes; a config file has the key cluster"))
        } else {
            Ok(self.config.clone())
        }
    }
}

fn invalid(text: &str) -> Failure {
    Failure::InvalidArguments(text.to_string())
}

impl Target {
    pub fn load(&self) -> Result<Config, Error> {
        match self {
            Target::File(path) => Config::load(path),
            Target::Addresses { addresses, secret_file, cluster } => {
                let keys = [("secret_file", secret_file), ("cluster", cluster)].into_iter();
                let keys = keys.filter_map(|(key, value)| Some((key, json!(value.as_ref()?))));
                Config::try_from(addresses)?.with(keys.collect())
            }
        }
    }
}
