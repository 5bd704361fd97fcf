//! What a node asks of the operating system, and how it reports the errors of the system.
