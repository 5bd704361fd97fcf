//! The secrets that all nodes of a cluster share. There is usually one secret, and two during a key
//! rotation.

use std::fmt;

use data_encoding::{BASE64, HEXLOWER_PERMISSIVE};

const SECRET_BYTES: usize = 32;

/// Advice for invalid secrets.
pub(crate) const REMEDY: &str = "write 32 bytes as 64 hexadecimal digits or 44 characters of \
                                 base64, for example with `kontiki keygen FILE`";

/// Replaces each part of the text that may be a secret, or most of a secret.
pub(crate) fn redact(text: &str) -> String {
    /// Maximum length of a part that is shown. A secret has at least 44 characters.
    const MAX_PLAIN_CHARS: usize = 39;
    let is_secret_char = |c: char| c.is_ascii_alphanumeric() || "+/=".contains(c);
    let mut redacted = String::with_capacity(text.len());
    let mut rest = text;
    while !rest.is_empty() {
        let run_len = rest.find(|c| !is_secret_char(c)).unwrap_or(rest.len());
        let next_run = rest[run_len..].find(is_secret_char).map_or(rest.len(), |at| run_len + at);
        redacted.push_str(if run_len > MAX_PLAIN_CHARS { "(not shown)" } else { &rest[..run_len] });
        redacted.push_str(&rest[run_len..next_run]);
        rest = &rest[next_run..];
    }
    redacted
}

/// A secret. It does not implement `Debug`, so that it is never logged.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Secret([u8; SECRET_BYTES]);

/// One or two secrets. The first one encrypts, and all of them decrypt.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Keyring(Vec<Secret>);

impl Secret {
    /// Parses a secret. The error describes the problem, but does not contain the text.
    fn parse(text: &str) -> Result<Secret, String> {
        let text = text.as_bytes();
        let bytes = match text.len() {
            64 => HEXLOWER_PERMISSIVE.decode(text),
            44 => BASE64.decode(text),
            length => return Err(format!("{length} characters instead of 64 or 44")),
        };
        let bytes = bytes.map_err(|error| match text.len() {
            64 => format!("character {} is not a hexadecimal digit", error.position + 1),
            _ => format!("character {} is not base64", error.position + 1),
        })?;
        match <[u8; SECRET_BYTES]>::try_from(bytes) {
            Ok(bytes) if bytes == [bytes[0]; SECRET_BYTES] => {
                Err("all bytes are the same".to_string())
            }
            Ok(bytes) => Ok(Secret(bytes)),
            Err(bytes) => Err(format!("{} bytes instead of 32", bytes.len())),
        }
    }

    pub(crate) fn bytes(&self) -> &[u8; SECRET_BYTES] {
        &self.0
    }
}

impl Keyring {
    /// Parses one or two secrets. The error describes the problem, but does not contain the texts.
    pub(crate) fn parse<'a>(texts: impl IntoIterator<Item = &'a str>) -> Result<Keyring, String> {
        let mut secrets = Vec::new();
        for (number, text) in texts.into_iter().enumerate() {
            let secret = Secret::parse(text)
                .map_err(|problem| format!("secret {}: {problem}", number + 1))?;
            if secrets.contains(&secret) {
                return Err("the same secret is listed twice".to_string());
            }
            secrets.push(secret);
        }
        match secrets.len() {
            0 => Err("there is no secret".to_string()),
            1 | 2 => Ok(Keyring(secrets)),
            many => Err(format!("there are {many} secrets, and at most two are allowed")),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Secret> {
        self.0.iter()
    }
}

/// Shows only the number of secrets.
impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (not shown)", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEX: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
    const BASE64: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    #[test]
    fn hexadecimal_and_base64_secrets_are_equivalent() {
        let expected: Vec<u8> = (0..32).collect();
        for text in [HEX, &HEX.to_uppercase(), BASE64] {
            assert_eq!(Secret::parse(text).map(|secret| secret.0.to_vec()), Ok(expected.clone()));
        }
    }

    #[test]
    fn errors_describe_invalid_secrets_without_showing_them() {
        let problems = [
            (String::new(), "0 characters"),
            (HEX[1..].to_string(), "63 characters"),
            (HEX.replace('7', "g"), "character 16 is not a hexadecimal digit"),
            (BASE64.replace('E', "~"), "character 3 is not base64"),
            ("ab".repeat(32), "all bytes are the same"),
        ];
        for (text, problem) in problems {
            let error = Keyring::parse([text.as_str()]).expect_err("an invalid secret");
            assert!(error.contains(problem), "{error}");
            assert!(text.is_empty() || !error.contains(&text[..8]), "{error}");
        }
        let equal = Keyring::parse([HEX, BASE64]).expect_err("two equal secrets");
        assert!(equal.contains("twice"), "{equal}");
        assert!(Keyring::parse([]).expect_err("none").contains("no secret"));
        let others = ["1", "2", "3"].map(|digit| HEX.replace("1f", &format!("1{digit}")));
        let many = Keyring::parse(others.iter().map(String::as_str)).expect_err("three");
        assert!(many.contains("3 secrets"), "{many}");
        // The secret appears neither as text nor as a list of numbers.
        let redacted = format!("{:?}", Keyring::parse([HEX]));
        assert!(!redacted.contains("0001") && !redacted.contains("1, 2"), "{redacted}");
    }

    #[test]
    fn possible_secrets_are_hidden_in_texts() {
        let hidden = redact(&format!("{{\"a\": \"{HEX}\", \"b\": [\"{BASE64}\", 17]}}"));
        assert_eq!(hidden, "{\"a\": \"(not shown)\", \"b\": [\"(not shown)\", 17]}");
        for text in ["", "ä", "127.0.0.1", "a/path/of/several names", &HEX[..39]] {
            assert_eq!(redact(text), text);
        }
    }
}
