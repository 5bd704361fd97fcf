//! Notices that the program has never waited for a call that starts with its wait.

use log::Level;

use crate::client::extension::log;

use super::error::Error;
use super::format::Text;
use super::operation::Operation;

/// The call and the name of the structure, until the first poll.
struct Unpolled(Option<(&'static str, Text)>);

impl Unpolled {
    fn dismiss(&mut self) {
        self.0 = None;
    }
}

impl Drop for Unpolled {
    fn drop(&mut self) {
        if let Some((call, name)) = self.0.as_ref().filter(|_| !std::thread::panicking()) {
            let text = format_args!(
                "nobody has waited for `{call}` of {name:?}, so it has no effect; add \
                 `.wait()` or `.await`"
            );
            log(Level::Error, "shared", text);
        }
    }
}

/// Returns a wait that starts with its first poll. Without one, it logs an error, because the program
/// may have taken the wait for a guard.
pub(super) fn wait_for<T>(
    call: &'static str,
    name: &Text,
    wait: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Operation<T> {
    let mut unpolled = Unpolled(Some((call, name.clone())));
    Operation::lazy(async move {
        unpolled.dismiss();
        wait.await
    })
}
