//! The program `kontiki`, with which operators set up, run, watch, change and back up a cluster, and
//! use its shared structures. It uses only the public API of the library.

mod exports;
mod files;
mod http;
mod import;
mod input;
mod json_text;
mod lock;
mod maps;
mod members;
mod output;
mod owners;
mod process;
mod queues;
mod repair;
mod requests;
mod serve;
mod setup;
mod status;
mod structures;
mod target;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::ValueParser;
use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use kontiki::{Config, Request};

use crate::input::{parse_delay, parse_seconds};
use crate::output::{Format, Outcome, print};
use crate::requests::CliClient;
use crate::status::Condition;

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  failure: nothing has changed
  2  invalid arguments
  3  the outcome is unknown: the request may still take effect
  4  the check has found a problem
The command lock has its own exit codes.";

const WATCH_LINES: &str = r#"Lines:
  {"key":"a","value":1,"version":7}  the key was set
  {"key":"a","removed":true}         the key was removed, or has expired
  {"reset":true}                     forget all keys: the existing ones follow
  {"end":true,"version":9}           with --mark-ends: the reader now has the map at this version"#;

/// Sets up, runs, watches, changes and backs up a Kontiki cluster.
#[derive(Parser)]
#[command(name = "kontiki", version, after_help = EXIT_CODES)]
struct Arguments {
    #[command(flatten)]
    flags: target::Flags,
    /// Seconds to wait for the cluster [default: request_timeout_ms of the config, 10 for bootstrap, 60 for wait, no
    /// limit for a taken lock]
    #[arg(long, global = true, value_name = "SECONDS", value_parser = parse_seconds)]
    timeout: Option<Duration>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Write a config file and a secret, and print the next steps
    Init {
        /// The voters [default: three nodes on this host]
        #[arg(value_name = "NAME=HOST:PORT")]
        nodes: Vec<String>,
        /// Where the nodes store their logs, relative to the config file
        #[arg(long, default_value = "data")]
        data_dir: String,
    },
    /// Run a node with the maps, counters, queues and locks, until SIGTERM or Ctrl-C
    #[command(after_help = serve::HELP)]
    Serve(serve::Options),
    /// Create a new cluster from running nodes without logs. Has no effect on one that exists
    Bootstrap,
    /// Show all nodes. Exits with 4 unless all members and running nodes are ready, and the structures
    /// have room
    Status {
        /// Repeat this every second
        #[arg(long)]
        watch: bool,
        /// Print one line of JSON
        #[arg(long)]
        json: bool,
    },
    /// Add a running node as a member, or make a learner a voter
    Add {
        name: String,
        /// HOST:PORT [default: its address in the config file]
        address: Option<String>,
        /// The node gets the log, but no vote
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member
    Remove {
        name: String,
        /// Do not ask, even if the cluster then survives fewer failures
        #[arg(short, long)]
        yes: bool,
    },
    /// Make a voter the leader
    Transfer { name: String },
    /// Wait for a state of one node, or of all members and running nodes. Exits with 4 after the timeout
    Wait { condition: Condition, name: Option<String> },
    /// Print the metrics of one node or of all nodes, for Prometheus
    Metrics { name: Option<String> },
    /// Commit a command, and print the reply. Exits with 4 if the reply is an error
    #[command(name = "command")]
    Commit {
        /// The command as JSON, or - to read it from standard input
        #[arg(allow_negative_numbers = true)]
        json: String,
        /// Commit it only once, as long as the cluster remembers this id (the last 131,072). Another
        /// command with this id is refused
        #[arg(long)]
        id: Option<String>,
    },
    /// Send a linearizable query, and print the answer. By default, this is the whole state
    Query {
        /// The query as JSON, or - to read it from standard input
        #[arg(default_value = "null", allow_negative_numbers = true)]
        json: String,
        /// Read the state of any node, even without a leader. It can be old
        #[arg(long)]
        local: bool,
    },
    /// Print the reply to an earlier command with this id. Exits with 4 if it is an error
    Lookup { id: String },
    /// Run a command while holding a lock, and end it if the lock is lost
    #[command(after_help = lock::HELP)]
    Lock(lock::Options),
    /// Show the owner of a lock and its waiters. Exits with 4 if it has no owner
    Owner {
        lock: String,
        #[command(flatten)]
        format: Format,
    },
    /// Take a lock from its owner. Exits with 4 if it has none, or another one by then
    Break(owners::Break),
    /// List the maps, counters, queues and locks that are in use
    List(Format),
    /// Print a key of a map, or several, as lines of JSON. Exits with 4 if the key is missing
    #[command(after_help = maps::GET_HELP)]
    Get {
        #[command(flatten)]
        keys: maps::Keys,
        /// Print only the value, and a text without quotation marks
        #[arg(long, requires = "key")]
        raw: bool,
    },
    /// Set a key of a map, and print its version
    Put {
        map: String,
        key: String,
        /// The value as JSON, or - to read it from standard input. Integers may have 128 bits. Repeated keys
        /// and numbers that would be rounded are refused
        #[arg(allow_negative_numbers = true)]
        json: String,
        /// The value is a text instead of JSON, and needs no quotation marks
        #[arg(long)]
        text: bool,
        /// Remove the key after this time, unless it is written again
        #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
        ttl: Option<Duration>,
        /// Exit with 4 unless the key has this version. 0 means that the key is missing
        #[arg(long, value_name = "VERSION")]
        if_version: Option<u64>,
    },
    /// Start a new time to live for a key, without waking its watchers. Exits with 4 if it is missing
    Renew {
        map: String,
        key: String,
        /// Remove the key after this time
        #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
        ttl: Duration,
        /// Exit with 4 unless the key has this version
        #[arg(long, value_name = "VERSION")]
        if_version: Option<u64>,
    },
    /// Remove a key or a prefix from a map. Exits with 4 if the key is missing
    Delete(maps::Delete),
    /// Load an export of Kontiki, Consul or etcd into a map. Exits with 4 if a key cannot be stored
    #[command(after_help = import::HELP)]
    Import(import::Options),
    /// Print a map or some of its keys, and then each change, as lines of JSON
    #[command(after_help = WATCH_LINES)]
    Watch {
        #[command(flatten)]
        keys: maps::Keys,
        /// Print only the changes after this version, if the cluster still knows them
        #[arg(long, value_name = "VERSION", default_value_t = 0)]
        since: u64,
        /// Print a line after each whole change, so that a script never uses half of a transaction
        #[arg(long)]
        mark_ends: bool,
    },
    /// Append a job to a queue, and print its id
    Push {
        queue: String,
        /// The job as JSON, or - to read it from standard input
        #[arg(allow_negative_numbers = true)]
        json: String,
        /// Workers receive it only after this time. A negative time means at once
        #[arg(long, value_name = "SECONDS", value_parser = parse_delay, allow_hyphen_values = true)]
        after: Option<Duration>,
        #[command(flatten)]
        format: Format,
    },
    /// List the running, waiting and delayed jobs of a queue
    Jobs(queues::Listing),
    /// Remove a job in any state. Exits with 4 if it is missing
    Cancel { queue: String, id: u64 },
    /// Remove all jobs of a queue, and print their number
    Clear {
        queue: String,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
    },
    /// List the jobs of a queue that were set aside after their last attempt
    SetAside {
        queue: String,
        #[command(flatten)]
        format: Format,
    },
    /// Return jobs that were set aside to their queue. Exits with 4 if one is missing
    Retry(queues::Jobs),
    /// Remove jobs that were set aside. Exits with 4 if one is missing
    Discard {
        #[command(flatten)]
        jobs: queues::Jobs,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
    },
    /// Compare the states of all members. Exits with 4 if they differ, and with 1 if any is unchecked
    Compare,
    /// Replace the state of a member by that of the others, or all other states by that of one voter
    ///
    /// Each repaired node keeps its old state as a backup, `obsolete-state-INDEX` in its directory.
    Repair {
        /// The member whose state is replaced
        #[arg(required_unless_present = "from", conflicts_with = "from")]
        name: Option<String>,
        /// The voter whose state all other members take
        #[arg(long, value_name = "NAME")]
        from: Option<String>,
    },
    /// Save the state of the running cluster in a new directory
    Backup { to: PathBuf },
    /// Create the directory of the first node of a new cluster from a backup or an export
    Restore {
        backup: PathBuf,
        name: String,
        /// Accept a copy that lacks the state machine's own storage. You restore that yourself
        #[arg(long)]
        without_state: bool,
    },
    /// Describe the directories of nodes, or backups. Exits with 4 if a node could not start
    Inspect {
        #[arg(required = true)]
        directories: Vec<PathBuf>,
        /// Also list all files and entries
        #[arg(long)]
        all: bool,
    },
    /// Make a stopped node skip a command at which all nodes fail. Run it for each node
    Skip {
        directory: PathBuf,
        index: u64,
        /// The command ends or blocks the process, so the node has not recorded its failure
        #[arg(long)]
        force: bool,
    },
    /// Copy the directory of a node with its whole log, also if the cluster has no majority
    Export {
        from: PathBuf,
        to: PathBuf,
        /// Accept a copy that lacks the state machine's own storage. You copy that yourself
        #[arg(long)]
        without_state: bool,
    },
    /// Convert the directory of a stopped node from the formats of the first release (12069e1)
    Migrate { directory: PathBuf },
    /// Write a new secret to a file that only its owner can read
    Keygen { file: PathBuf },
    /// Check the config file and its secret, without contact with the nodes
    Check,
    /// Print the completions for a shell
    Completions { shell: clap_complete::Shell },
}

fn main() -> ExitCode {
    let matches = match Arguments::command().try_get_matches() {
        Ok(matches) => matches,
        // The usual code 2 could also come from the command that runs under the lock.
        Err(error) if error.use_stderr() && is_lock_command() => {
            let _ = error.print();
            return ExitCode::from(process::FAILED);
        }
        Err(error) => error.exit(),
    };
    let arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    match arguments.command {
        Command::Serve(_) => output::print_node_log(),
        _ => output::print_log_lines(),
    }
    match run(arguments, &matches) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

/// Returns whether the arguments select `lock`, even if they are invalid.
fn is_lock_command() -> bool {
    // An invalid value before the name of the command would end the parsing.
    let any_value = |it: Arg| match it.get_action().takes_values() {
        true => it.value_parser(ValueParser::os_string()),
        false => it,
    };
    let matches = Arguments::command().mut_args(any_value).ignore_errors(true).try_get_matches();
    matches.is_ok_and(|it| it.subcommand_name() == Some("lock"))
}

fn run(Arguments { flags, timeout, command }: Arguments, matches: &ArgMatches) -> Outcome {
    let file = || flags.file(matches);
    let session = || CliClient::open(&flags.target(matches)?, timeout);
    match command {
        Command::Init { nodes, data_dir } => setup::init(&file()?, &nodes, &data_dir),
        Command::Serve(options) => serve::run(&file()?, &options),
        Command::Bootstrap => members::bootstrap(&session()?),
        Command::Status { watch, json } => status::show(&session()?, watch, json),
        Command::Add { name, address, learner } => {
            members::add(&session()?, &name, address, learner)
        }
        Command::Remove { name, yes } => members::remove(&session()?, &name, yes),
        Command::Transfer { name } => members::transfer(&session()?, &name),
        Command::Wait { condition, name } => {
            status::wait(&session()?.remote, condition, name.as_deref(), timeout)
        }
        Command::Metrics { name } => status::metrics(&session()?.remote, name.as_deref()),
        Command::Commit { json, id } => session()?.commit(&json, id),
        Command::Query { json, local } => session()?.query(&json, local),
        Command::Lookup { id } => session()?.print_outcome(Request::lookup(id)),
        Command::Lock(options) => {
            let target = flags.target(matches).map_err(|it| it.or_code(process::FAILED))?;
            lock::run(&target, &options, timeout)
        }
        Command::Owner { lock, format } => owners::show(&session()?, &lock, format),
        Command::Break(options) => owners::break_lock(&session()?, &options),
        Command::List(format) => structures::list(&session()?, format),
        Command::Get { keys, raw } => maps::get(&session()?, &keys, raw),
        Command::Put { map, key, json, text, ttl, if_version } => {
            // The timeout starts after standard input has ended.
            let value = if text { input::parse_text(&json) } else { input::parse_value(&json) }?;
            maps::put(&session()?, &map, &key, value, ttl, if_version)
        }
        Command::Renew { map, key, ttl, if_version } => {
            maps::renew(&session()?, &map, &key, ttl, if_version)
        }
        Command::Delete(options) => maps::delete(&session()?, &options),
        Command::Import(options) => import::run(&options, session),
        Command::Watch { keys, since, mark_ends } => {
            maps::watch(&session()?, &keys, since, mark_ends)
        }
        Command::Push { queue, json, after, format } => {
            let job = input::parse_value(&json)?;
            queues::push(&session()?, &queue, job, after, format)
        }
        Command::Jobs(options) => queues::list(&session()?, &options),
        Command::Cancel { queue, id } => queues::cancel(&session()?, &queue, id),
        Command::Clear { queue, yes } => queues::clear(&session()?, &queue, yes),
        Command::SetAside { queue, format } => queues::list_set_aside(&session()?, &queue, format),
        Command::Retry(jobs) => queues::retry(&session()?, &jobs),
        Command::Discard { jobs, yes } => queues::discard(&session()?, &jobs, yes),
        Command::Compare => session()?.compare(),
        Command::Repair { name, from } => repair::run(&session()?, name, from),
        Command::Backup { to } => files::backup(&session()?.remote, &to),
        Command::Restore { backup, name, without_state } => {
            files::restore(&Config::load(file()?)?, &backup, &name, without_state)
        }
        Command::Inspect { directories, all } => files::inspect(&directories, all),
        Command::Skip { directory, index, force } => files::skip(&directory, index, force),
        Command::Export { from, to, without_state } => files::export(&from, &to, without_state),
        Command::Migrate { directory } => print(kontiki::migrate(directory)?),
        Command::Keygen { file: path } => setup::keygen(&path),
        Command::Check => setup::check(&file()?),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "kontiki", &mut script);
            output::write(&script)
        }
    }
}
