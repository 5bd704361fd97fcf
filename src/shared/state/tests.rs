//! Applies commands to one state.

use proptest::prelude::*;

use super::maps::Keys;
use super::*;
use crate::Restorable;
use crate::shared::format::{
    Change, ClaimCondition, Effect, LEVEL, MAX_STATE_BYTES, MAX_VALUE_BYTES, Page,
};
use crate::shared::legacy::OldFormat;

const LEASE: KeptBy = KeptBy::Lease { ttl_ms: 50 };

type Reply = Result<Value, Refusal>;

fn run(state: &mut Shared, action: Action) -> Reply {
    state.execute(action.into(), LEVEL).map(|answer| json!(answer))
}

fn write(state: &mut Shared, key: &str, value: Option<String>, ttl_ms: Option<u64>) -> Reply {
    let (map, key, value) = ("m".into(), key.into(), value.map(Text::from));
    run(state, Action::Write { map, key, value, expected: None, ttl_ms })
}

fn claim(state: &mut Shared, number: u64, is_lock: bool, holder: KeptBy) -> Reply {
    let target = match is_lock {
        true => Target::Lock { name: "a".into(), may_wait: true, value: None, at_least_ms: 0 },
        false => Target::Job { queue: "a".into(), max_attempts: None, delays_ms: Vec::new() },
    };
    run(state, Action::Claim { id: (0, number), target, holder, label: Some("".into()) })
}

fn token(state: &Shared, number: u64) -> Option<Option<u64>> {
    state.claims.get((0, number)).map(|claim| claim.token)
}

fn restored(state: &Shared) -> Shared {
    let mut copy = Shared::default();
    copy.load_snapshot(&state.save_snapshot().unwrap()).unwrap();
    copy
}

fn tick(state: &mut Shared, ms: u64) {
    Replicated::on_tick(state, Duration::from_millis(ms), 0);
}

/// Follows a map page by page.
#[derive(Default)]
struct Watcher {
    copy: BTreeMap<String, String>,
    position: (u64, u64),
}

impl Watcher {
    /// Reads one page. Returns whether it has replaced the copy, and whether more follows.
    fn read(&mut self, state: &Shared, keys: Keys) -> (bool, bool) {
        let page = state.maps.changes(("m", keys), self.position, state.journal.revision);
        let Some(page) = page else { return (false, false) };
        self.copy.retain(|_, _| !page.is_reset);
        for Change { key, value, .. } in page.items {
            self.copy.remove(&*key);
            self.copy.extend(value.map(|value| (key.to_string(), value.to_string())));
        }
        self.position = (page.after, page.base);
        (page.is_reset, page.has_more)
    }
}

const ALL: Keys = Keys::Prefix("");

/// The keys that come and go exceed the tombstones, which would start a read without a pin again.
#[test]
fn a_pinned_read_keeps_its_version_and_continues_without_its_pin() {
    let mut state = Shared::default();
    let fill = |state: &mut Shared, digit: &str| {
        let put = |key: u8| write(state, &key.to_string(), Some(digit.repeat(200_000)), None);
        (0..20).map(put).for_each(drop);
    };
    let page = |state: &Shared, last: Option<&Page>| {
        let (after, base, pinned_at) =
            last.map_or((0, 0, 0), |it| (it.after, it.base, it.pinned_at.unwrap_or(0)));
        let query = Query::Changes { map: "m".into(), prefix: "".into(), after, base, pinned_at };
        let Ok(Answer::Page(page)) = state.read(query, true) else { panic!("no page") };
        page
    };
    let has_only = |page: &Page, digit| {
        page.items.iter().all(|it| it.value.as_ref().is_some_and(|it| it.starts_with(digit)))
    };
    fill(&mut state, "1");
    let (mut last, revision) = (page(&state, None), state.journal.revision);
    fill(&mut state, "2");
    let elsewhere = page(&restored(&state), Some(&last));
    assert!(!elsewhere.is_reset && has_only(&elsewhere, '2'));
    for key in 0..11_000 {
        [Some("0".to_string()), None]
            .map(|it| write(&mut state, &format!("t{key}"), it, None))
            .into_iter()
            .for_each(drop);
    }
    let mut count = last.items.len();
    while last.has_more {
        last = page(&state, Some(&last));
        assert!(!last.is_reset && has_only(&last, '1'));
        count += last.items.len();
    }
    assert_eq!((count, last.after), (20, revision));
}

#[test]
fn the_watcher_of_a_prefix_sees_only_its_keys_and_leaves_other_changes_behind() {
    // The first prefix is read in the order of its keys, and the second in that of the versions.
    for count in [3, 5_000] {
        let (mut state, mut watcher) = (Shared::default(), Watcher::default());
        let fill = |state: &mut Shared, prefix: &str, count: usize| {
            let put =
                |key| drop(write(state, &format!("{prefix}{key}"), Some("1".repeat(300)), None));
            (0..count).rev().for_each(put);
        };
        [("a", 9), ("b", count), ("c", 9)].iter().for_each(|it| fill(&mut state, it.0, it.1));
        let mut follow = |state: &Shared| {
            while watcher.read(state, Keys::Prefix("b")).1 {}
            (watcher.copy.len(), watcher.position.0 == state.journal.revision)
        };
        assert_eq!(follow(&state), (count, true));
        fill(&mut state, "c", 9);
        assert_eq!(follow(&state), (count, false));
        fill(&mut state, "c", 300);
        assert_eq!(follow(&state), (count, true));
        write(&mut state, "b1", None, None).unwrap();
        assert_eq!(follow(&state), (count - 1, true));
    }
}

#[test]
fn a_watcher_starts_over_when_its_removals_are_forgotten() {
    let (mut state, mut watchers) = (Shared::default(), [(); 3].map(|()| Watcher::default()));
    for key in ["stays", "goes"] {
        write(&mut state, key, Some("1".into()), None).unwrap();
    }
    let mut read_all = |state: &Shared| {
        let keys = [ALL, Keys::One("stays"), Keys::One("goes")].into_iter();
        Vec::from_iter(
            watchers.iter_mut().zip(keys).map(|(it, key)| (it.read(state, key).0, it.copy.len())),
        )
    };
    assert_eq!(read_all(&state), [(true, 2), (true, 1), (true, 1)]);
    write(&mut state, "goes", None, None).unwrap();
    for key in 0..10_000 {
        write(&mut state, &key.to_string(), Some("1".into()), None).unwrap();
        write(&mut state, &key.to_string(), None, None).unwrap();
    }
    assert_eq!(read_all(&restored(&state)), [(true, 1), (false, 1), (true, 0)]);
}

#[test]
fn a_watcher_follows_writes_between_its_pages() {
    let (mut state, mut watcher) = (Shared::default(), Watcher::default());
    let long = || Some("1".repeat(MAX_VALUE_BYTES));
    (0..10).for_each(|key| drop(write(&mut state, &key.to_string(), long(), None)));
    assert_eq!((watcher.read(&state, ALL), watcher.copy.len()), ((true, true), 4));
    for (key, value) in [("0", None), ("1", Some("2".to_string())), ("9", None)] {
        write(&mut state, key, value, None).unwrap();
    }
    while watcher.read(&state, ALL) == (false, true) {}
    assert!(watcher.copy.keys().eq(["1", "2", "3", "4", "5", "6", "7", "8"]));
    assert_eq!(watcher.copy["1"], "2");
}

#[test]
fn a_node_that_is_behind_its_client_lets_a_watch_wait() {
    let id = (0, 1);
    for query in [
        Query::Changes { map: "m".into(), prefix: "".into(), after: 9, base: 0, pinned_at: 0 },
        Query::KeyChanges { map: "m".into(), key: "k".into(), after: 9, base: 0 },
        Query::Claim { id, ticket: 9 },
        Query::Delay { lock: "a".into(), token: 9, known_ms: None },
    ] {
        assert!(Shared::default().read(query.clone(), false).is_err());
        assert!(Shared::default().read(query, true).is_ok());
    }
}

#[test]
fn a_command_changes_nothing_below_its_level() {
    let mut state = Shared::default();
    let reasons = [
        (r#"[1,"lock",[[0,1],"a",50]]}"#.as_bytes().to_vec(), 2),
        (r#"[2,"join",{"member":"a","delay_ms":1}]}"#.into(), 2),
        ([&b"[3]}"[..], b"\x81\xa3add\x92\xa1a\x01"].concat(), 3),
    ]
    .map(|(rest, level)| {
        let command = crate::Codec::decode(&[&br#"{"kontiki.shared":"#[..], &rest].concat());
        state.execute(command.unwrap(), level).unwrap_err().0
    });
    assert_eq!(reasons, ["no_ticks", "old_level", "old_level"]);
    assert_eq!(state.save_snapshot().unwrap(), Shared::default().save_snapshot().unwrap());
}

#[test]
fn old_commands_are_decoded_exactly_as_by_the_previous_release() {
    let is_valid = |rest: &str| {
        let command = format!(r#"{{"kontiki.shared":[2,{rest}"#);
        <Command as crate::Codec>::decode(command.as_bytes()).is_ok()
    };
    let transaction = |effect| format!(r#""transaction",[[],[],[{effect}]]]}}"#);
    let valid = [
        r#""withdraw",[[1,2]]]}"#.to_string(),
        r#""renew",{"ids":[],"other":1}]} "#.to_string(),
        transaction(r#"["set",["c",1]]"#),
        transaction(r#"["put",{"map":"m","key":"k","value":"1","ttl_ms":null}]"#),
    ];
    let invalid = [
        r#""withdraw",[[1,2]]]} 1"#.to_string(),
        r#""join",{"member":"a","delay_ms":null}]}"#.to_string(),
        transaction(r#"["set",["c",1,2]]"#),
        transaction(r#"{"set":{"counter":"c","value":1}}"#),
        transaction(r#"["put",{"map":"m","key":"k","value":"1"}]"#),
    ];
    valid.iter().for_each(|command| assert!(is_valid(command), "{command}"));
    invalid.iter().for_each(|command| assert!(!is_valid(command), "{command}"));
}

#[test]
fn a_value_is_refused_if_another_variant_has_the_same_json() {
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(untagged)]
    enum Number {
        Short(f32),
        Long(f64),
    }
    let is_valid = |it| crate::shared::value::encode_value(&it, true).is_ok();
    assert_eq!([Number::Short(0.1), Number::Long(0.1)].map(is_valid), [true, false]);
}

#[test]
fn a_restore_raises_the_revision_with_any_clock() {
    let mut state = Shared::default();
    let revisions = [1_800_000_000, 1, u64::MAX].map(|seconds| {
        state.on_cluster_restore(Duration::from_secs(seconds));
        state.journal.revision
    });
    assert_eq!(revisions, [1_800_000_000_000_001, 1_800_004_294_967_298, (1 << 52) + 1]);
}

#[test]
fn a_tick_ends_only_a_part_of_many_keys_but_keeps_up_with_new_ones() {
    let mut state = Shared::default();
    let mut put_and_tick = |keys: std::ops::Range<u32>, now_ms| {
        keys.for_each(|key| _ = write(&mut state, &key.to_string(), Some("1".into()), Some(1)));
        tick(&mut state, now_ms);
        state.maps.count("m", "")
    };
    assert_eq!([put_and_tick(0..10_000, 0), put_and_tick(0..0, 50)], [10_000, 5_904]);
    assert_eq!([put_and_tick(10_000..15_000, 100), put_and_tick(0..0, 150)], [5_000, 904]);
}

#[test]
fn a_worker_that_dies_while_it_waits_uses_no_attempt() {
    let mut state = Shared::default();
    (0..10).for_each(|number| _ = claim(&mut state, number, false, LEASE));
    run(&mut state, Action::Push { queue: "a".into(), job: "1".into() }).unwrap();
    for (number, attempts) in [(10, 0), (11, 1)] {
        [0, 100].into_iter().for_each(|ms| tick(&mut state, 1_000 * number + ms));
        assert_eq!(claim(&mut state, number, false, LEASE).unwrap()["attempts"], attempts);
    }
    // This one has waited, and dies after it has received the job.
    claim(&mut state, 12, false, LEASE).unwrap();
    run(&mut state, Action::Release { id: (0, 11), end: End::Unused }).unwrap();
    run(&mut state, Action::Start { id: (0, 12), unix_us: 1 }).unwrap();
    [20_000, 20_100, 21_000, 22_000].into_iter().for_each(|ms| tick(&mut state, ms));
    assert_eq!(claim(&mut state, 13, false, LEASE).unwrap()["attempts"], 2);
}

#[test]
fn a_job_waits_longer_after_each_attempt() {
    let (mut state, mut now_ms) = (Shared::default(), 0);
    run(&mut state, Action::Push { queue: "a".into(), job: "1".into() }).unwrap();
    let delays = (0..70).map(|number| {
        let (id, target) = (
            (0, number),
            Target::Job { queue: "a".into(), max_attempts: None, delays_ms: Vec::new() },
        );
        let take = Action::Claim { id, target, holder: LEASE, label: Some("".into()) };
        assert_eq!(run(&mut state, take).unwrap()["attempts"], number);
        run(&mut state, Action::Release { id, end: End::NotDone }).unwrap();
        let returned_at = now_ms;
        while let Some(at) = state.next_tick() {
            now_ms = now_ms.max(at.as_millis() as u64);
            tick(&mut state, now_ms);
        }
        now_ms - returned_at
    });
    let delays = Vec::from_iter(delays);
    assert_eq!((&delays[..4], delays[69]), (&[0, 251, 501, 1_001][..], 60_001));
}

#[test]
fn periods_begin_with_the_next_tick() {
    let mut state = Shared::default();
    tick(&mut state, 0);
    write(&mut state, "key", Some("1".into()), Some(50)).unwrap();
    claim(&mut state, 1, true, LEASE).unwrap();
    let mut alive_at = |ms| {
        tick(&mut state, ms);
        let alive = (state.maps.get("m", "key").is_some(), token(&state, 1).is_some());
        state.claims.renew((0, if ms == 1_050 { 1 } else { 0 }));
        alive
    };
    let alive = [1_000, 1_050, 1_051, 1_101, 1_102].map(&mut alive_at);
    assert_eq!(alive, [(true, true), (true, true), (false, true), (false, true), (false, false)]);
}

#[test]
fn a_late_claim_of_a_failed_member_is_refused() {
    let mut state = Shared::default();
    let join = |state: &mut Shared, name: &str| {
        let session = run(state, Action::Join { member: name.into(), delay_ms: None }).unwrap();
        KeptBy::Member { name: name.into(), session: session.as_u64().unwrap() }
    };
    let (a, b) = (join(&mut state, "a"), join(&mut state, "b"));
    for (number, holder) in [(1, &a), (2, &a), (3, &b)] {
        claim(&mut state, number, true, holder.clone()).unwrap();
    }
    let first = token(&state, 1);
    Replicated::on_liveness_change(&mut state, "a", Liveness::new(false, 9));
    assert_eq!((token(&state, 1), token(&state, 2)), (None, None));
    assert!(token(&state, 3) > first);
    join(&mut state, "a");
    assert_eq!(claim(&mut state, 4, true, a).unwrap_err().0, refusal::OLD_SESSION);
}

/// Lets a member with a delay claim the lock with the claim of this number.
fn join_and_claim(state: &mut Shared, member: &str, number: u64) {
    let session = run(state, Action::Join { member: member.into(), delay_ms: Some(900) });
    let holder =
        KeptBy::Member { name: member.into(), session: session.unwrap().as_u64().unwrap() };
    claim(state, number, true, holder).unwrap();
}

fn change(state: &mut Shared, member: &str, up: bool, follows_stop: bool) -> u64 {
    Replicated::on_liveness_change(state, member, Liveness::new(up, 9).after_stop(follows_stop));
    restored(state).delay_ms("a")
}

#[test]
fn a_delay_outlasts_owners_that_have_not_waited_for_it() {
    let mut state = Shared::default();
    for (number, member) in (1..).zip(["a", "b", "c", "d"]) {
        join_and_claim(&mut state, member, number);
    }
    assert_eq!(change(&mut state, "a", false, false), 900);
    run(&mut state, Action::Release { id: (0, 2), end: End::NotDone }).unwrap();
    assert_eq!(change(&mut state, "c", false, true), 900);
    assert_eq!(change(&mut state, "c", true, true), 900);
    assert!(token(&state, 4).flatten().is_some());
}

#[test]
fn a_stop_a_restart_and_the_cluster_time_end_a_delay() {
    let mut state = Shared::default();
    let mut delays_after = |changes: [(bool, bool); 2]| {
        join_and_claim(&mut state, "a", 1);
        changes.map(|(up, follows_stop)| change(&mut state, "a", up, follows_stop))
    };
    assert_eq!(delays_after([(false, true), (true, true)]), [100, 0]);
    assert_eq!(delays_after([(false, false), (true, true)]), [900, 0]);
    assert_eq!(delays_after([(false, false), (true, false)]), [900, 900]);
    assert_eq!(change(&mut state, "a", true, true), 900, "it may have been replaced");
    let mut delay_at = |ms| {
        tick(&mut state, ms);
        state.delay_ms("a")
    };
    // The failure of the member may have been committed long after the first tick.
    assert_eq!([0, 1_000, 1_900, 1_901].map(&mut delay_at), [900, 900, 900, 0]);
    assert_eq!(state.next_tick(), None);
}

#[test]
fn the_number_of_delays_is_limited() {
    let (mut delays, mut journal) = (Delays::default(), Journal::default());
    for names in [0..2, 2..MAX_CLAIMS + 1] {
        delays.set_of_member("a".into(), 900);
        delays.end_session(
            "a",
            names.map(|it| it.to_string().into()).collect(),
            false,
            &mut journal,
        );
    }
    assert_eq!(["0", "1"].map(|lock| delays.get(lock).map(|it| it.length_ms)), [None, Some(900)]);
}

#[test]
fn a_full_state_can_still_shrink() {
    let mut state = Shared::default();
    tick(&mut state, 0);
    write(&mut state, "key", Some("100".into()), None).unwrap();
    let push = || Action::Push { queue: "a".into(), job: "1".into() };
    run(&mut state, push()).unwrap();
    state.journal.bytes += MAX_STATE_BYTES - state.bytes();
    let add = Action::Add { counter: "c".into(), amount: 1 };
    let longer = write(&mut state, "key", Some("1000".into()), None);
    for reply in [longer, run(&mut state, push()), run(&mut state, add)] {
        assert!(reply.unwrap_err().1.contains("268435456 bytes"));
    }
    write(&mut state, "key", Some("1".into()), None).unwrap();
    claim(&mut state, 0, false, LEASE).unwrap();
    let mut finish_and_push = |job: &str| {
        let claims = vec![ClaimCondition { id: (0, 0), is_done: true }; 2];
        let effects = vec![Effect::Push { queue: "a".into(), job: job.into(), delay_ms: 0 }];
        run(&mut state, Action::transaction(claims, effects))
    };
    assert!(finish_and_push(&"1".repeat(1300)).unwrap_err().1.contains("268435456 bytes"));
    assert!(finish_and_push("100").unwrap()["committed"].is_object());
    let mut claims = (1..).map(|number| claim(&mut state, number, true, LEASE));
    assert_eq!(claims.position(|reply| reply.is_err()), Some(MAX_CLAIMS));
}

#[test]
fn a_full_state_names_its_largest_structures_and_keeps_room_for_claims() {
    let (mut state, job) = (Shared::default(), Text::from("1".repeat(MAX_VALUE_BYTES)));
    let push = || Action::Push { queue: "mail".into(), job: job.clone() };
    (0..8).for_each(|key| _ = write(&mut state, &key.to_string(), Some(job.to_string()), None));
    let (_, text) =
        std::iter::repeat_with(|| run(&mut state, push())).find_map(Result::err).unwrap();
    assert!(text.ends_with(r#"queue "mail" has 253 MiB, and the map "m" has 2 MiB"#), "{text}");
    let key = Target::Key {
        map: "m".into(),
        key: "k".into(),
        value: job.clone(),
        mode: HoldMode::Replace,
    };
    let lock =
        Target::Lock { name: "a".into(), may_wait: true, value: Some(job.clone()), at_least_ms: 0 };
    for (number, target) in (0..).zip([key, lock]) {
        run(&mut state, Action::Claim { id: (0, number), target, holder: LEASE, label: None })
            .unwrap();
    }
    let add = vec![Effect::Add { counter: "rounds".into(), amount: 1 }];
    run(&mut state, Action::transaction(vec![ClaimCondition { id: (0, 1), is_done: false }], add))
        .unwrap();
    assert!(write(&mut state, "other", Some("1".into()), None).is_err());
    run(&mut state, Action::Cancel { queue: "mail".into(), id: None }).unwrap();
    assert!(state.bytes() < 3 << 20 && state.queues.large.0.is_empty());
}

#[test]
fn each_map_counts_its_tables_while_it_has_keys() {
    let mut state = Shared::default();
    write(&mut state, "key", Some("1".into()), None).unwrap();
    assert_eq!(state.bytes(), 1280 + 128 + 5);
    write(&mut state, "key", None, None).unwrap();
    assert_eq!(state.bytes(), 0);
}

#[test]
fn a_snapshot_with_a_duplicate_or_future_ticket_is_refused() {
    let load = |ticket: u64| {
        let claim =
            |number, ticket| json!([[0, number], true, "a", null, null, ticket, null, null]);
        let snapshot = json!([1, [5, true, {}, {}, 0, [], [[claim(1, 2), claim(2, ticket)], []]]]);
        Shared::default().load_snapshot(snapshot.to_string().as_bytes()).is_ok()
    };
    assert_eq!([2, 3, 6].map(load), [false, true, false]);
}

/// With a low `level`, the command is one of an old log. The kinds up to 10 exist in format 1.
fn step(
    state: &mut Shared,
    now_ms: u64,
    level: u32,
    (kind, a, b): (u8, u64, u64),
) -> Option<Reply> {
    let (name, id) = (Text::from((a % 2).to_string()), (0, a));
    let (key, value) = (Text::from((a % 3).to_string()), Text::from(b.to_string()));
    let session = state.sessions.get(&name).copied().unwrap_or(0);
    let holder = match b {
        0 | 1 => KeptBy::Lease { ttl_ms: 9 },
        _ => KeptBy::Member { name: name.clone(), session },
    };
    let claim = |target| {
        let label = (kind > 10).then(|| key.clone());
        Action::Claim { id, target, holder: holder.clone(), label }
    };
    let number = state.queues.get(&name).set_aside.keys().next().copied().unwrap_or(0);
    let action = match kind {
        0 => {
            tick(state, now_ms * 20);
            return None;
        }
        1 => {
            let liveness = Liveness::new(b == 0, 1).after_stop(a > 3);
            Replicated::on_liveness_change(state, &name, liveness);
            return None;
        }
        2 if b == 0 => Action::Join { member: name, delay_ms: None },
        3 => Action::Add { counter: name, amount: b as i64 - 1 },
        4 => Action::Push { queue: name, job: value },
        5 if level == LEVEL => Action::Renew { ids: vec![id] },
        5 | 6 => Action::Release { id, end: if b > 2 { End::Done } else { End::NotDone } },
        7 => claim(Target::Lock { name, may_wait: true, value: None, at_least_ms: 0 }),
        8 => claim(Target::Job { queue: name, max_attempts: None, delays_ms: Vec::new() }),
        2 | 9 | 10 => {
            let (value, ttl_ms) = ((b > 0).then_some(value), (b == 3).then_some(9));
            Action::Write { map: name, key, value, expected: None, ttl_ms }
        }
        11 => Action::Join { member: name, delay_ms: Some(b * 9) },
        12 => {
            let token = state.delays.get(&name)?.token;
            Action::Break { lock: name, token, has_delay: false }
        }
        13 => claim(Target::Lock { name, may_wait: b > 0, value: Some(value), at_least_ms: 0 }),
        14 => claim(Target::Job {
            queue: name,
            max_attempts: (a < 3).then_some(1),
            delays_ms: Vec::new(),
        }),
        15 => claim(Target::Key { map: name, key: key.clone(), value, mode: HoldMode::Replace }),
        16 => {
            let token = state.claims.owner(name.clone())?.1.token?;
            Action::Break { lock: name, token, has_delay: b > 0 }
        }
        17 if b < 2 => Action::Retry { queue: name, number },
        17 => Action::Discard { queue: name, number },
        18 if a == 0 => {
            state.on_cluster_restore(Duration::from_secs(b));
            return None;
        }
        20 => Action::Fail { id, error: value, delay_ms: (b > 1).then_some(b * 9) },
        21 => {
            let job = state.queues.save().into_iter().nth(b as usize);
            Action::Cancel { queue: name, id: job.map(|it| it.job.id()) }
        }
        22 => Action::RemovePrefix { map: name, prefix: if b > 1 { key } else { "".into() } },
        23 => Action::Expire { map: name, key, ttl_ms: b * 9, expected: None },
        _ => {
            let claims = Vec::from_iter((b > 1).then_some(ClaimCondition { id, is_done: true }));
            let effects = vec![
                Effect::Push { queue: name.clone(), job: value, delay_ms: b * 9 },
                Effect::Remove { map: name, key },
            ];
            Action::transaction(claims, effects)
        }
    };
    let mut command = Command::from(action);
    let bytes = crate::Codec::encode(&command).unwrap();
    assert_eq!(<Command as crate::Codec>::decode(&bytes).unwrap(), command);
    let old_format = if kind <= 10 { OldFormat::One } else { OldFormat::Two };
    command.old_format = (level < LEVEL).then_some(old_format);
    Some(state.execute(command, LEVEL).map(|answer| json!(answer)))
}

proptest! {
    #[test]
    fn a_restored_state_behaves_like_the_original(
        old_steps in prop::collection::vec((0..11_u8, 0..6_u64, 0..4_u64), 0..40),
        previous_steps in prop::collection::vec((0..20_u8, 0..6_u64, 0..4_u64), 0..40),
        steps in prop::collection::vec((0..24_u8, 0..6_u64, 0..4_u64), 0..80),
    ) {
        let (mut state, mut copy) = (Shared::default(), Shared::default());
        let old = old_steps.into_iter().chain(previous_steps).map(|it| (0, it));
        for (now_ms, (level, input)) in (0..).zip(old.chain(steps.into_iter().map(|it| (LEVEL, it)))) {
            copy = restored(&copy);
            let [reply, other] = [&mut state, &mut copy].map(|it| step(it, now_ms, level, input));
            prop_assert_eq!(reply, other);
            prop_assert_eq!(state.save_snapshot().unwrap(), copy.save_snapshot().unwrap());
            prop_assert_eq!(state.bytes(), copy.bytes());
            prop_assert_eq!(state.next_tick(), copy.next_tick());
        }
    }
}

/// Nodes of earlier releases remove each key by itself, and compare their states with this one.
#[test]
fn a_large_removal_has_the_same_result_as_single_ones() {
    for (prefix, count, others) in [("", 95_000, 0), ("a/", 12_000, 50), ("a/", 12_000, 15_000)] {
        let mut state = Shared::default();
        let keys = (0..count).map(|it: u64| format!("a/{}", it * 7919 % count));
        for (number, key) in keys.chain((0..others).map(|it| format!("b/{it}"))).enumerate() {
            write(&mut state, &key, Some("1".into()), (number % 3 == 0).then_some(500)).unwrap();
        }
        for (number, key) in ["a/0", "a/1001", "a/9999"].into_iter().enumerate() {
            let (map, value, mode) = ("m".into(), "2".into(), HoldMode::Replace);
            let target = Target::Key { map, key: key.into(), value, mode };
            let hold = Action::Claim { id: (0, number as u64), target, holder: LEASE, label: None };
            run(&mut state, hold).unwrap();
        }
        ["a/100", "a/9000"].iter().for_each(|key| _ = write(&mut state, key, None, None));
        let mut expected = state.clone();
        for key in Vec::from_iter(state.maps.keys("m", prefix).map(|(key, _)| key.clone())) {
            write(&mut expected, &key, None, None).unwrap();
        }
        let removal = Action::RemovePrefix { map: "m".into(), prefix: prefix.into() };
        assert_eq!(run(&mut state, removal), Ok(json!(count - 2)));
        assert!(state.journal.changes.contains(&Topic::ALL), "a watch of one key would sleep");
        for ms in [0, 1, 1_000] {
            assert!(state.save() == expected.save(), "{prefix:?} beside {others} keys");
            let page = |it: &Shared| it.maps.changes(("m", ALL), (0, 0), it.journal.revision);
            assert!(page(&state) == page(&expected) && state.bytes() == expected.bytes());
            [&mut state, &mut expected].into_iter().for_each(|it| tick(it, ms));
        }
    }
}

/// Nodes of 0.3.0 send the names of the fields.
#[test]
fn a_client_reads_the_grant_of_a_job_with_and_without_names() {
    let mut state = Shared::default();
    run(&mut state, Action::Push { queue: "a".into(), job: "7".into() }).unwrap();
    claim(&mut state, 1, false, LEASE).unwrap();
    let grant = state.claim_state((0, 1));
    let reply = Ok::<_, Refusal>(Answer::Claim(grant.clone()));
    let named = crate::client::Output::Bytes(rmp_serde::to_vec_named(&reply).unwrap().into());
    for output in [named, format::to_output(&reply)] {
        assert_eq!(format::parse_reply(&output).unwrap(), Ok(grant.clone()));
    }
}

#[test]
fn a_prefix_may_end_with_any_character() {
    let mut state = Shared::default();
    let ends = ['a', 'b', '\u{d7ff}', '\u{e000}', char::MAX];
    let keys = Vec::from_iter(ends.iter().flat_map(|a| ends.map(|b| format!("{a}{b}"))));
    keys.iter().for_each(|key| _ = write(&mut state, &format!("{key}x"), Some("1".into()), None));
    assert!(ends.iter().all(|end| state.maps.count("m", &end.to_string()) == ends.len()));
    assert!(keys.iter().all(|key| state.maps.count("m", key) == 1));
}
