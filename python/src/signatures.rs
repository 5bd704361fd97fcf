//! Decides whether a Python class can run a command. It needs no GIL, so any thread can ask.

use std::collections::BTreeMap;

use pyo3::prelude::*;

/// The commands of a class (`Driver.signatures` in `kontiki_raft._driver`).
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub struct Signatures {
    class_name: String,
    commands: BTreeMap<String, Signature>,
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Signature {
    /// In their order, without `self`, `*args` and `**kwargs`.
    parameters: Vec<Parameter>,
    has_args: bool,
    has_kwargs: bool,
    /// The program version that the command needs.
    version: u32,
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Parameter {
    name: String,
    by_position: bool,
    by_keyword: bool,
    is_required: bool,
}

impl Signatures {
    pub fn version_of(&self, name: &str) -> u32 {
        self.commands.get(name).map_or(0, |signature| signature.version)
    }

    /// Fails unless the command exists, and takes this number of arguments and these keywords.
    pub fn check(&self, name: &str, arguments: usize, keywords: &[String]) -> Result<(), String> {
        let class = &self.class_name;
        let signature = self.commands.get(name);
        let signature = signature.ok_or_else(|| format!("{class} has no command {name:?}"))?;
        signature.check(arguments, keywords).map_err(|problem| format!("{class}.{name} {problem}"))
    }
}

impl Signature {
    /// Follows the rules by which Python binds the arguments of a call.
    fn check(&self, arguments: usize, keywords: &[String]) -> Result<(), String> {
        let positions = self.parameters.iter().filter(|it| it.by_position).count();
        if arguments > positions && !self.has_args {
            return Err(format!(
                "takes at most {positions} arguments by position, not {arguments}"
            ));
        }
        let is_known = |key| self.parameters.iter().any(|it| it.by_keyword && it.name == key);
        if let Some(key) = keywords.iter().find(|key| !self.has_kwargs && !is_known(key.as_str())) {
            return Err(format!("has no parameter {key:?} that can be passed by name"));
        }
        for (position, parameter) in self.parameters.iter().enumerate() {
            let name = &parameter.name;
            let has_position = parameter.by_position && position < arguments;
            let has_keyword = parameter.by_keyword && keywords.contains(name);
            if has_position && has_keyword {
                return Err(format!("has received the argument {name:?} twice"));
            }
            if !has_position && !has_keyword && parameter.is_required {
                return Err(format!("needs the argument {name:?}"));
            }
        }
        Ok(())
    }
}
