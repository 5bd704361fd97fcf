//! Tests of the transport that need several of its files.

mod fragment;
