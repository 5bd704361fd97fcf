//! Clusters that are split or stopped report the cause.
