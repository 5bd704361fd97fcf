//! Tests of `rsm`.
