//! The rules for a cluster that may contain nodes of the previous release.

/// Returns whether all members know routine comparisons, and the costs in the reports. An older node
/// would take each comparison as binding, and could become unready with an equal state.
pub(super) fn has_routine_comparisons(feature_level: u32) -> bool {
    feature_level >= 4
}
