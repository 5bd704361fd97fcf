//! The limits of sessions, request ids, remote clients and cached replies.

use crate::types::limit::Limit;

/// Number of sequence numbers that a client may use at the same time in one session, counted from
/// the floor of the session. Part of the format.
pub(crate) const SESSION_WINDOW: Limit<u64> = Limit::new(65_536, 4..=30);

/// Number of client entries after which a session expires if none of them names it. Part of the
/// format.
pub(crate) const SESSION_SPAN: u64 = 1_000_000;

/// Maximum number of live sessions. Part of the format.
const MAX_SESSIONS: usize = 1024;

/// Minimum number of request ids that are remembered (`request_ids`). Part of the format.
const MAX_IDS: usize = 131_072;

/// Maximum number of remote clients that are remembered (`clients`). Part of the format.
const MAX_CLIENTS: usize = 32_768;

/// Maximum number of cached replies of one remote client. A client cannot have more pending
/// commands. Part of the format.
const MAX_REPLIES_PER_CLIENT: usize = 65_536;

/// Maximum number of cached replies of all remote clients. Part of the format.
const MAX_CLIENT_REPLIES: usize = 262_144;

/// Maximum total size of the values of cached replies, in bytes. Part of the format.
const MAX_KEPT_BYTES: usize = 64 << 20;

/// Approximate maximum number of cached replies in all sessions. Each session may always use an
/// equal share of them. Part of the format.
const MAX_REPLIES: usize = 2 << 20;

/// Limits of the replicated state. They are part of the format, because all nodes must use the same
/// values. Only tests use other values than the default.
#[derive(Clone, Debug)]
pub(crate) struct ReplyLimits {
    /// See `SESSION_SPAN`.
    pub session_span: u64,
    /// See `MAX_SESSIONS`.
    pub max_sessions: usize,
    /// Sequence numbers at this distance above the floor, or further, are refused. This is twice
    /// the distance that clients use, because a client reports its floor with a delay.
    pub window: u64,
    /// See `MAX_REPLIES`.
    pub max_replies: usize,
    /// See `MAX_IDS`.
    pub max_ids: usize,
    /// See `MAX_CLIENTS`.
    pub max_clients: usize,
    /// See `MAX_REPLIES_PER_CLIENT`.
    pub max_replies_per_client: usize,
    /// See `MAX_CLIENT_REPLIES`.
    pub max_client_replies: usize,
    /// See `MAX_KEPT_BYTES`.
    pub max_kept_bytes: usize,
}

impl Default for ReplyLimits {
    fn default() -> ReplyLimits {
        ReplyLimits {
            session_span: SESSION_SPAN,
            max_sessions: MAX_SESSIONS,
            window: 2 * SESSION_WINDOW.get(),
            max_replies: MAX_REPLIES,
            max_ids: MAX_IDS,
            max_clients: MAX_CLIENTS,
            max_replies_per_client: MAX_REPLIES_PER_CLIENT,
            max_client_replies: MAX_CLIENT_REPLIES,
            max_kept_bytes: MAX_KEPT_BYTES,
        }
    }
}
