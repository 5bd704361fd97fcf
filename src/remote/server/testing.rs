//! Shows the simulator what a server stores.

use super::Server;

impl Server {
    pub(crate) fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Returns the name and the number of each kind of thing that the server stores for calls.
    pub(crate) fn stored(&self) -> [(&'static str, usize); 4] {
        let sessions = self.sessions.values().map(|tracked| &tracked.session);
        let bytes = self.stored_bytes.max(sessions.clone().map(|it| it.stored_bytes()).sum());
        [
            ("open calls", sessions.map(|it| it.open_calls()).sum()),
            ("bytes", bytes + self.answers.bytes()),
            ("watches", self.watches),
            ("turns", self.turns.0.iter().map(|turns| turns.len()).sum()),
        ]
    }
}
