//! The debug output of a `Config`.

use std::fmt;

use super::Config;
use super::settings::{NodeSettings, ValidatedConfig};

/// Shows the settings, but not the functions.
impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ValidatedConfig {
            nodes,
            cluster_name,
            program_version: _,
            max_feature_level,
            data_dir,
            secret,
            heartbeat_us,
            election_timeout_us,
            failure_timeout_us,
            request_timeout_us,
            snapshot_every,
            snapshot_every_bytes,
            tick_us,
            compare_every_us,
            accept_skipped_until,
            snapshot_bytes_per_second,
            busy_poll_us,
            inline_apply_us,
            max_value_bytes,
            datagram_bytes,
            socket_buffer_bytes,
            segmentation_offload,
            bootstrap_by_majority,
            may_bootstrap,
        } = &self.inner.settings;
        let bootstrap = match (may_bootstrap, bootstrap_by_majority) {
            (false, _) => "never",
            (true, true) => "majority",
            (true, false) => "all",
        };
        let nodes: Vec<String> = nodes.iter().map(NodeSettings::to_string).collect();
        f.debug_struct("Config")
            .field("nodes", &nodes)
            .field("cluster", cluster_name)
            .field("program_version", &self.effective_program_version())
            .field("max_feature_level", max_feature_level)
            .field("data_dir", data_dir)
            .field("secret", secret)
            .field("heartbeat_ms", &(heartbeat_us / 1000))
            .field(
                "election_timeout_ms",
                &[election_timeout_us.0 / 1000, election_timeout_us.1 / 1000],
            )
            .field("failure_timeout_ms", &(failure_timeout_us / 1000))
            .field("request_timeout_ms", &(request_timeout_us / 1000))
            .field("snapshot_every", snapshot_every)
            .field("snapshot_every_bytes", snapshot_every_bytes)
            .field("tick_ms", &tick_us.map(|interval_us| interval_us / 1000))
            .field("compare_every_ms", &compare_every_us.map(|interval_us| interval_us / 1000))
            .field("accept_skipped_until", accept_skipped_until)
            .field("snapshot_bytes_per_second", snapshot_bytes_per_second)
            .field("max_value_bytes", max_value_bytes)
            .field("datagram_bytes", datagram_bytes)
            .field("segmentation_offload", segmentation_offload)
            .field("socket_buffer_bytes", socket_buffer_bytes)
            .field("busy_poll_us", busy_poll_us)
            .field("inline_apply_ms", &(inline_apply_us / 1000))
            .field("bootstrap", &bootstrap)
            .field("state_machine", &self.inner.state_machine_factory.is_some())
            .field("on_commit", &self.inner.commit_hooks.len())
            .finish()
    }
}
