//! Programs that were written for earlier releases compile and work unchanged.

#[path = "released/0.1.0/program.rs"]
mod program;
#[path = "released/0.1.0/program_12069e1.rs"]
mod program_12069e1;
#[path = "released/0.1.0/program_86f6c7bd.rs"]
mod program_86f6c7bd;
