//! A macro for tests that run with and without encryption.

/// Runs each test twice: in a cluster without a secret, and in one with a secret.
#[allow(unused_macros)]
macro_rules! with_and_without_secret {
    ($($(#[$attribute:meta])* $name:ident),* $(,)?) => {
        mod without_secret {
            $(#[test] $(#[$attribute])* fn $name() { super::$name(false) })*
        }
        mod with_secret {
            $(#[test] $(#[$attribute])* fn $name() { super::$name(true) })*
        }
    };
}
#[allow(unused_imports)]
pub(crate) use with_and_without_secret;
