//! Selects the cluster: a config file, or plain addresses. A flag overrides a variable.

use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args};
use kontiki::{Config, Error};
use serde_json::{Value, json};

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
    /// With --nodes: the nodes have "secret": false. On loopback, the default is the secret of this user
    #[arg(long, global = true)]
    no_secret: bool,
    /// With --nodes: accept only the cluster whose key cluster has this value
    #[arg(long, global = true, env = "KONTIKI_CLUSTER", value_name = "NAME")]
    cluster: Option<String>,
}

pub enum Target {
    File(PathBuf),
    /// `keys` are those of a config file.
    Addresses {
        addresses: Vec<String>,
        keys: Value,
    },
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
            let keys = [
                ("secret_file", value("secret_file", &self.secret_file).map(Value::from)),
                ("secret", self.no_secret.then_some(json!(false))),
                ("cluster", value("cluster", &self.cluster).map(Value::from)),
            ];
            let keys = keys.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
            Ok(Target::Addresses { addresses, keys })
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
        } else if self.no_secret {
            Err(invalid("--no-secret needs --nodes; a config file has the key secret"))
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
            Target::Addresses { addresses, keys } => {
                Config::try_from(addresses)?.with(keys.clone())
            }
        }
    }
}
