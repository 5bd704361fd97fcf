//! Encodes `Hello`, the first message between two nodes. The nodes may have different versions, so
//! the format must never change. The notation is the same as in `codec`, and the fields are
//! described in `wire::message::Hello`.
//!
//! ```text
//!   n oldest and n newest protocol version, n lowest and n highest feature level,
//!   n program version
//!   1 uninitialized, 8 challenge, 8 answer, name, n members, 8 voters, n led
//!   n count, then the extensions in the order of their tags: n tag, n length, then
//!     1  settings      n heartbeat_us, n minimum and n maximum election timeout,
//!                      1 bootstrap by majority
//!     2  cluster name  UTF-8
//!     3  lost log      no content; present if `confirms_lost_log` is true
//!     4  no bootstrap  no content; present if `forbids_bootstrap` is true
//!     5  machine       1 whether the sender has a state machine
//!     6  priority      1 priority
//!     7  tags          no content; present if `has_tags` is true
//!     8  address       address
//!     9  join          no content; present if `wants_join` is true
//!    10  refusal       1 reason. Unknown reasons are skipped
//!    11  return        no content; present if `wants_return` is true
//!    12  machine kind  UTF-8
//!    13  led voter     UTF-8
//!    14  initial state 8 digest
//!    15  on request    no content; present if `awaits_request` is true
//!    16  has request   no content; present if `has_request` is true
//!    17  volatile      no content; present if `is_volatile` is true
//! ```
//!
//! A later version can add extensions with new tags. Unknown extensions are skipped, and missing
//! ones have their default values. The format of an existing extension never changes either.

use crate::cluster::peers::settings::Settings;
use crate::cluster::wire::message::{Hello, JoinRefusal, MAX_KIND_BYTES};
use crate::types::encoding::DecodeError;
use crate::types::encoding::entry::{
    MAX_NAME_BYTES, put_address, put_name, take_address, take_name, take_term,
};
use crate::types::encoding::reader::{Reader, put_varint};
use crate::types::membership::versions::{SupportedVersions, VersionRange};

use super::take_index;

const SETTINGS: u64 = 1;
const CLUSTER_NAME: u64 = 2;
const LOST_LOG: u64 = 3;
const NO_BOOTSTRAP: u64 = 4;
const MACHINE: u64 = 5;
const PRIORITY: u64 = 6;
const TAGS: u64 = 7;
const ADDRESS: u64 = 8;
const JOIN: u64 = 9;
const REFUSAL: u64 = 10;
const RETURN: u64 = 11;
const MACHINE_KIND: u64 = 12;
const LEADER: u64 = 13;
const INITIAL_STATE: u64 = 14;
const AWAITS_REQUEST: u64 = 15;
const HAS_REQUEST: u64 = 16;
const VOLATILE: u64 = 17;

/// Maximum number of extensions.
const MAX_EXTENSIONS: usize = 64;

/// Appends the body of a `Hello`.
pub(super) fn put_hello(hello: &Hello, out: &mut Vec<u8>) {
    let SupportedVersions { protocol, features, program } = hello.versions;
    for version in [protocol.oldest, protocol.newest, features.oldest, features.newest, program] {
        put_varint(out, u64::from(version));
    }
    out.push(u8::from(hello.is_uninitialized));
    out.extend_from_slice(&hello.challenge.to_le_bytes());
    out.extend_from_slice(&hello.answer.to_le_bytes());
    put_name(&hello.name, out);
    put_varint(out, hello.members.0);
    out.extend_from_slice(&hello.voters.to_le_bytes());
    put_varint(out, hello.led.0);

    let Settings { heartbeat_us, election_timeout_us, bootstrap_by_majority, .. } = hello.settings;
    let times = [heartbeat_us, election_timeout_us.0, election_timeout_us.1];
    let mut settings = Vec::new();
    times.into_iter().for_each(|time| put_varint(&mut settings, time));
    settings.push(u8::from(bootstrap_by_majority));

    let cluster_name = hello.cluster_name.as_ref().map(String::as_bytes);
    let is_valid = cluster_name.is_none_or(|name| (1..=MAX_NAME_BYTES).contains(&name.len()));
    assert!(is_valid, "an invalid cluster name: {:?}", hello.cluster_name);
    let lost_log = hello.confirms_lost_log.then_some(&[][..]);
    let machine = hello.settings.has_machine.map(|has_machine| [u8::from(has_machine)]);
    let (priority, refusal) = (hello.priority.map(|it| [it]), hello.refusal.map(|it| [it as u8]));
    let initial_state = hello.settings.initial_state.map(u64::to_le_bytes);
    let mut address = Vec::new();
    hello.address.iter().for_each(|it| put_address(it, &mut address));
    let extensions = [
        (SETTINGS, Some(&settings[..])),
        (CLUSTER_NAME, cluster_name),
        (LOST_LOG, lost_log),
        (NO_BOOTSTRAP, hello.settings.forbids_bootstrap.then_some(&[][..])),
        (MACHINE, machine.as_ref().map(|flag| &flag[..])),
        (PRIORITY, priority.as_ref().map(|byte| &byte[..])),
        (TAGS, hello.has_tags.then_some(&[][..])),
        (ADDRESS, hello.address.as_ref().map(|_| &address[..])),
        (JOIN, hello.wants_join.then_some(&[][..])),
        (REFUSAL, refusal.as_ref().map(|byte| &byte[..])),
        (RETURN, hello.wants_return.then_some(&[][..])),
        (MACHINE_KIND, hello.machine_kind.as_ref().map(String::as_bytes)),
        (LEADER, hello.led_voter.as_ref().map(String::as_bytes)),
        (INITIAL_STATE, initial_state.as_ref().map(|digest| &digest[..])),
        (AWAITS_REQUEST, hello.settings.awaits_request.then_some(&[][..])),
        (HAS_REQUEST, hello.settings.has_request.then_some(&[][..])),
        (VOLATILE, hello.settings.is_volatile.then_some(&[][..])),
    ];
    let present = || extensions.iter().filter_map(|(tag, bytes)| Some((*tag, (*bytes)?)));
    put_varint(out, present().count() as u64);
    for (tag, bytes) in present() {
        put_varint(out, tag);
        put_varint(out, bytes.len() as u64);
        out.extend_from_slice(bytes);
    }
}

/// Decodes the body of a `Hello`.
pub(super) fn take_hello(from: &mut Reader<'_>) -> Result<Hello, DecodeError> {
    let mut hello = Hello {
        versions: take_versions(from)?,
        is_uninitialized: from.flag()?,
        challenge: from.u64()?,
        answer: from.u64()?,
        name: take_name(from)?.to_string(),
        members: take_index(from)?,
        voters: from.u64()?,
        led: take_term(from)?,
        ..Hello::default()
    };
    let mut last_tag = 0;
    for _ in 0..from.count(MAX_EXTENSIONS)? {
        let tag = from.varint()?;
        if tag <= last_tag {
            return Err(DecodeError::Malformed);
        }
        last_tag = tag;
        let length = from.length()?;
        let mut extension = Reader::over(from.take(length)?);
        match tag {
            SETTINGS => hello.settings = take_settings(&mut extension)?,
            CLUSTER_NAME => hello.cluster_name = Some(take_text(&mut extension, MAX_NAME_BYTES)?),
            LOST_LOG => hello.confirms_lost_log = true,
            NO_BOOTSTRAP => hello.settings.forbids_bootstrap = true,
            MACHINE => hello.settings.has_machine = Some(extension.flag()?),
            PRIORITY => hello.priority = Some(extension.u8()?),
            TAGS => hello.has_tags = true,
            ADDRESS => hello.address = Some(take_address(&mut extension)?),
            JOIN => hello.wants_join = true,
            REFUSAL => hello.refusal = JoinRefusal::ALL.get(usize::from(extension.u8()?)).copied(),
            RETURN => hello.wants_return = true,
            MACHINE_KIND => hello.machine_kind = Some(take_text(&mut extension, MAX_KIND_BYTES)?),
            LEADER => hello.led_voter = Some(take_text(&mut extension, MAX_NAME_BYTES)?),
            INITIAL_STATE => hello.settings.initial_state = Some(extension.u64()?),
            AWAITS_REQUEST => hello.settings.awaits_request = true,
            HAS_REQUEST => hello.settings.has_request = true,
            VOLATILE => hello.settings.is_volatile = true,
            _ => continue,
        }
        extension.finish()?;
    }
    Ok(hello)
}

fn take_versions(from: &mut Reader<'_>) -> Result<SupportedVersions, DecodeError> {
    let mut number = || u32::try_from(from.varint()?).map_err(|_| DecodeError::Malformed);
    Ok(SupportedVersions {
        protocol: VersionRange { oldest: number()?, newest: number()? },
        features: VersionRange { oldest: number()?, newest: number()? },
        program: number()?,
    })
}

fn take_settings(from: &mut Reader<'_>) -> Result<Settings, DecodeError> {
    Ok(Settings {
        heartbeat_us: from.varint()?,
        election_timeout_us: (from.varint()?, from.varint()?),
        bootstrap_by_majority: from.flag()?,
        ..Settings::default()
    })
}

fn take_text(from: &mut Reader<'_>, max_bytes: usize) -> Result<String, DecodeError> {
    let name = from.rest();
    match str::from_utf8(name) {
        Ok(name) if (1..=max_bytes).contains(&name.len()) => Ok(name.to_string()),
        _ => Err(DecodeError::Malformed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(hello: &Hello) -> Vec<u8> {
        let mut out = Vec::new();
        put_hello(hello, &mut out);
        out
    }

    fn decoded(bytes: &[u8]) -> Result<Hello, DecodeError> {
        let mut reader = Reader::over(bytes);
        let hello = take_hello(&mut reader)?;
        reader.finish()?;
        Ok(hello)
    }

    /// Position of the number of extensions in these tests.
    const COUNT_AT: usize = 34;

    fn hello() -> Hello {
        Hello { name: "a".to_string(), challenge: 1, answer: 2, ..Hello::default() }
    }

    /// Every later version has to understand these bytes.
    #[test]
    fn the_format_never_changes() {
        let bytes = [
            &[8, 8, 1, 1, 0][..], // versions
            &[0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 1, b'a', 0],
            &[0; 9],                // voters, led
            &[1, 1, 4, 0, 0, 0, 0], // settings
        ]
        .concat();
        let mut expected = hello();
        expected.versions.protocol = VersionRange { oldest: 8, newest: 8 };
        expected.versions.features.newest = 1;
        assert_eq!(decoded(&bytes), Ok(expected));
        let named = Hello { cluster_name: Some("x".to_string()), ..hello() };
        assert_eq!(decoded(&encoded(&named)), Ok(named));
    }

    #[test]
    fn the_confirmation_of_a_lost_log_is_an_empty_extension() {
        let confirming = Hello { confirms_lost_log: true, ..hello() };
        let bytes = encoded(&confirming);
        assert!(bytes.ends_with(&[3, 0]), "{bytes:?}");
        assert_eq!(decoded(&bytes), Ok(confirming));
    }

    #[test]
    fn the_ban_of_the_bootstrap_and_the_state_machine_are_extensions() {
        for has_machine in [false, true] {
            let mut hello = hello();
            hello.settings.forbids_bootstrap = true;
            hello.settings.has_machine = Some(has_machine);
            let bytes = encoded(&hello);
            assert!(bytes.ends_with(&[4, 0, 5, 1, u8::from(has_machine)]), "{bytes:?}");
            assert_eq!(decoded(&bytes), Ok(hello));
        }
    }

    #[test]
    fn priorities_tags_and_joins_are_extensions() {
        for (code, refusal) in (0..).zip(JoinRefusal::ALL) {
            let (address, refusal) = (Some(([10, 0, 0, 1], 7).into()), Some(refusal));
            let hello = Hello {
                priority: Some(3),
                has_tags: true,
                address,
                wants_join: true,
                refusal,
                ..hello()
            };
            let bytes = encoded(&hello);
            assert!(
                bytes.ends_with(&[6, 1, 3, 7, 0, 8, 7, 0, 10, 0, 0, 1, 7, 0, 9, 0, 10, 1, code])
            );
            assert_eq!(decoded(&bytes), Ok(hello));
        }
    }

    #[test]
    fn the_return_of_a_worker_is_an_empty_extension() {
        let returning = Hello { wants_return: true, ..hello() };
        let bytes = encoded(&returning);
        assert!(bytes.ends_with(&[11, 0]), "{bytes:?}");
        assert_eq!(decoded(&bytes), Ok(returning));
    }

    #[test]
    fn the_kind_of_the_state_machine_is_an_extension() {
        let typed = Hello { machine_kind: Some("Sum".to_string()), ..hello() };
        let bytes = encoded(&typed);
        assert!(bytes.ends_with(&[12, 3, b'S', b'u', b'm']), "{bytes:?}");
        assert_eq!(decoded(&bytes), Ok(typed));
    }

    /// A later version may add extensions with greater tags.
    #[test]
    fn unknown_extensions_are_skipped() {
        let named = Hello { cluster_name: Some("x".to_string()), ..hello() };
        let bytes = encoded(&named);
        assert_eq!(bytes[COUNT_AT], 2);
        let mut longer = bytes.clone();
        longer[COUNT_AT] = 4;
        longer.extend([77, 2, 0xff, 0xff, 78, 0]);
        assert_eq!(decoded(&longer), Ok(named));
        longer.extend([79, 0]);
        assert_eq!(decoded(&longer), Err(DecodeError::Trailing));
        let unordered = [&longer[..longer.len() - 4], &[1, 0, 0, 0]].concat();
        assert_eq!(decoded(&unordered), Err(DecodeError::Malformed));
    }

    #[test]
    fn missing_extensions_have_default_values() {
        let mut bytes = encoded(&hello());
        bytes.truncate(COUNT_AT);
        bytes.push(0);
        assert_eq!(decoded(&bytes), Ok(hello()));
    }

    /// Pitfall invalid-datagram: encoding an invalid name again would panic.
    #[test]
    fn invalid_extensions_are_rejected() {
        let error_of = |extensions: &[(u64, &[u8])]| {
            let mut bytes = encoded(&hello())[..COUNT_AT].to_vec();
            bytes.push(extensions.len() as u8);
            for (tag, content) in extensions {
                bytes.extend([*tag as u8, content.len() as u8].iter().chain(*content));
            }
            decoded(&bytes).err()
        };
        let (name, malformed) = ([b'x'; MAX_NAME_BYTES + 1], Some(DecodeError::Malformed));
        let of_names =
            [&name[1..], &name, b"", b"\xff"].map(|name| error_of(&[(CLUSTER_NAME, name)]));
        assert_eq!(of_names, [None, malformed, malformed, malformed]);
        assert_eq!(error_of(&[(CLUSTER_NAME, b"x"), (CLUSTER_NAME, b"y")]), malformed);
        assert_eq!(error_of(&[(SETTINGS, &[0; 5])]), Some(DecodeError::Trailing));
    }
}
