//! The state of a connection: the protocol version, and the commands of a transaction between
//! `MULTI` and `EXEC`.
//!
//! The commands of a short pipeline are one request and therefore atomic. `MULTI` extends this to
//! longer sequences of commands and to commands that arrive separately. Many client libraries also
//! use it for pipelines. `WATCH` is not supported.

use redis_protocol::resp2::types::OwnedFrame as Frame;

use crate::commands::{Kind, error, kind, ok};
use crate::resp::{MAX_COMMAND_BYTES, Words, encode_command};

/// A valid command.
pub type Command = (Kind, Words);

/// How to handle a command.
pub enum Step {
    /// Send this reply.
    Reply(Frame),
    /// Execute the command.
    Execute(Command),
    /// Execute all commands since `MULTI`. Their replies form one list.
    ExecuteAll(Vec<Command>),
}

impl Step {
    pub fn commands(&self) -> &[Command] {
        match self {
            Step::Reply(_) => &[],
            Step::Execute(command) => std::slice::from_ref(command),
            Step::ExecuteAll(commands) => commands,
        }
    }
}

#[derive(Default)]
pub struct Session {
    /// Whether the client uses RESP3.
    pub resp3: bool,
    transaction: Option<Transaction>,
}

#[derive(Default)]
struct Transaction {
    commands: Vec<Command>,
    bytes: usize,
    /// Whether `EXEC` must fail, because a command was invalid or the transaction is too long.
    failed: bool,
}

impl Session {
    /// Returns how to handle the next command.
    pub fn step(&mut self, words: Words) -> Step {
        let kind = match kind(&words) {
            Ok(kind) => kind,
            Err(_) if words[0].eq_ignore_ascii_case(b"EXEC") => {
                self.transaction = None;
                return Step::Reply(error(
                    "EXECABORT Transaction discarded because of: wrong number of arguments for \
                     'exec' command",
                ));
            }
            Err(failure) => return Step::Reply(self.fail_transaction(failure)),
        };
        let name = words[0].to_ascii_uppercase();
        let Some(transaction) = &mut self.transaction else {
            return match name.as_slice() {
                b"MULTI" => {
                    self.transaction = Some(Transaction::default());
                    Step::Reply(ok())
                }
                b"EXEC" => Step::Reply(error("ERR EXEC without MULTI")),
                b"DISCARD" => Step::Reply(error("ERR DISCARD without MULTI")),
                _ => Step::Execute((kind, words)),
            };
        };
        match name.as_slice() {
            b"MULTI" => Step::Reply(error("ERR MULTI calls can not be nested")),
            b"DISCARD" => {
                self.transaction = None;
                Step::Reply(ok())
            }
            b"EXEC" => match self.transaction.take() {
                Some(Transaction { commands, failed: false, .. }) => Step::ExecuteAll(commands),
                _ => Step::Reply(error(
                    "EXECABORT Transaction discarded because of previous errors.",
                )),
            },
            _ => {
                transaction.bytes += encode_command(&words).len(); // also counts empty words
                if transaction.bytes > MAX_COMMAND_BYTES {
                    return Step::Reply(
                        self.fail_transaction(error("ERR the transaction is too long")),
                    );
                }
                transaction.commands.push((kind, words));
                Step::Reply(Frame::SimpleString(b"QUEUED".to_vec()))
            }
        }
    }

    /// Makes the current transaction fail because of this error, and returns the error.
    fn fail_transaction(&mut self, failure: Frame) -> Frame {
        if let Some(transaction) = &mut self.transaction {
            *transaction = Transaction { failed: true, ..Transaction::default() };
        }
        failure
    }
}
