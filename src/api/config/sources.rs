//! Creates configs from files and JSON values.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::{Map, Value};

use super::settings::{resolve_path, resolve_secret};
use super::{Config, SharedConfig, parse, validate};
use crate::api::error::Error;

impl Config {
    /// Parses and validates the contents of the file at this path.
    pub(crate) fn parse_file(bytes: &[u8], path: &Path) -> Result<Config, Error> {
        let keys = parse::parse_keys(bytes, path);
        let base_dir = path.parent().unwrap_or(current_dir());
        let config =
            keys.and_then(|keys| Config::from_keys(keys, &parse::display_path(path), base_dir));
        config.map_err(|error| parse::add_file_name(error, path))
    }

    /// Validates keys, with or without the key `nodes`. `name` is the name of the config in error
    /// messages. Relative paths are relative to `base_dir`.
    fn from_keys(keys: Value, name: &str, base_dir: &Path) -> Result<Config, Error> {
        let Value::Object(keys) = keys else {
            return Err(validate::not_an_object(name, &keys));
        };
        if !validate::is_flat(&keys) {
            return Config::from_full_keys(keys, base_dir);
        }
        // Validate before adding the key `nodes`, so that errors contain the paths of the original
        // file.
        validate::check_flat(&keys)?;
        Config::from_full_keys(
            Map::from_iter([("nodes".to_string(), Value::Object(keys))]),
            base_dir,
        )
    }

    /// Validates keys that contain the key `nodes`. Relative paths are relative to `base_dir`.
    pub(super) fn from_full_keys(
        keys: Map<String, Value>,
        base_dir: &Path,
    ) -> Result<Config, Error> {
        let mut settings = validate::validate(&keys)?;
        settings.data_dir = resolve_path(settings.data_dir, base_dir)?;
        settings.secret = resolve_secret(settings.secret, base_dir)?;
        let inner = SharedConfig {
            keys,
            settings,
            program_version: None,
            state_machine_factory: None,
            commit_hooks: Vec::new(),
            listen: BTreeMap::new(),
            event_bus: Arc::default(),
            reserved_ports: Arc::default(),
        };
        Ok(Config { inner: Arc::new(inner) })
    }
}

/// Returns the base directory of paths that are not in a file. The empty path stands for the
/// current directory.
pub(super) fn current_dir() -> &'static Path {
    Path::new("")
}

/// Clones the config.
impl From<&Config> for Config {
    fn from(config: &Config) -> Config {
        config.clone()
    }
}

impl TryFrom<Value> for Config {
    type Error = Error;

    fn try_from(keys: Value) -> Result<Config, Error> {
        Config::from_keys(keys, "the config", current_dir())
    }
}

impl TryFrom<&Value> for Config {
    type Error = Error;

    fn try_from(keys: &Value) -> Result<Config, Error> {
        keys.clone().try_into()
    }
}

macro_rules! from_path {
    ($($path:ty)*) => {
        $(
            /// Reads the file at this path, like [`Config::load`].
            impl TryFrom<$path> for Config {
                type Error = Error;

                fn try_from(path: $path) -> Result<Config, Error> {
                    Config::load(path)
                }
            }
        )*
    };
}

from_path!(&str String &String &Path PathBuf &PathBuf);
