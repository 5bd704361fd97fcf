//! The request ids that remote clients generate for commands without an id.
//!
//! ```text
//!   ~{client}-{seq}              the floor is 0
//!   ~{client}-{seq}-{distance}   the floor is seq - distance
//! ```
//!
//! All numbers are hexadecimal, in lower case. `client` has 16 digits, and the others have no
//! leading zeros. Any other text is the id of a user. Part of the format.

/// Identifies a command of a remote client. All copies of the command have the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CommandNumber {
    /// A random number for each client.
    pub client: u64,
    /// Rises with each command of the client, possibly by more than 1.
    pub seq: u64,
    /// All commands with a lower `seq` have ended at the client. At most `seq`.
    pub floor: u64,
}

const MAX_DIGITS: usize = 16;

impl CommandNumber {
    /// Returns the number in a generated id, or `None` for any other id.
    #[inline]
    pub(crate) fn parse(id: &str) -> Option<CommandNumber> {
        let (client, rest) = id.as_bytes().strip_prefix(b"~")?.split_at_checked(MAX_DIGITS)?;
        let (client, []) = take_digits(client) else { return None };
        let (seq, rest) = take_number(rest)?;
        let (distance, rest) = if rest.is_empty() { (seq, rest) } else { take_number(rest)? };
        let floor = seq.checked_sub(distance)?;
        rest.is_empty().then_some(CommandNumber { client, seq, floor })
    }

    /// Appends the id, with its distance. It is ASCII text of at most 51 bytes.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        let distance = self.seq.checked_sub(self.floor).expect("the floor is at most `seq`");
        out.push(b'~');
        put_digits(self.client, MAX_DIGITS, out);
        for number in [self.seq, distance] {
            out.push(b'-');
            put_digits(number, number.max(1).ilog2() as usize / 4 + 1, out);
        }
    }
}

/// Reads a hyphen and a number without leading zeros. Also returns the rest.
fn take_number(text: &[u8]) -> Option<(u64, &[u8])> {
    let text = text.strip_prefix(b"-")?;
    let (number, rest) = take_digits(text);
    let digits = text.len() - rest.len();
    (digits == 1 || digits > 1 && text[0] != b'0').then_some((number, rest))
}

/// Reads up to `MAX_DIGITS` digits. Also returns the rest.
fn take_digits(text: &[u8]) -> (u64, &[u8]) {
    // A table avoids a branch that the random digits of a client would make unpredictable.
    const VALUES: [u8; 256] = {
        let (mut values, mut digit) = ([u8::MAX; 256], 0);
        while digit < DIGITS.len() {
            values[DIGITS[digit] as usize] = digit as u8;
            digit += 1;
        }
        values
    };
    let values = text.iter().take(MAX_DIGITS).map(|byte| VALUES[usize::from(*byte)]);
    let (number, digits) = values
        .take_while(|value| *value != u8::MAX)
        .fold((0, 0), |(number, digits), value| (number << 4 | u64::from(value), digits + 1));
    (number, &text[digits..])
}

const DIGITS: &[u8; 16] = b"0123456789abcdef";

fn put_digits(number: u64, digits: usize, out: &mut Vec<u8>) {
    out.extend((0..digits).rev().map(|place| DIGITS[(number >> (4 * place)) as usize & 15]));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_shapes_are_parsed() {
        let numbers = [0, 1, 15, 16, 0xabc_def0, u64::MAX];
        for (client, seq) in numbers.into_iter().flat_map(|it| numbers.map(|seq| (it, seq))) {
            let parsed = CommandNumber::parse(&format!("~{client:016x}-{seq:x}"));
            assert_eq!(parsed, Some(CommandNumber { client, seq, floor: 0 }));
            for floor in numbers.into_iter().filter(|floor| *floor <= seq) {
                let (number, mut written) = (CommandNumber { client, seq, floor }, Vec::new());
                number.write(&mut written);
                let id = format!("~{client:016x}-{seq:x}-{:x}", seq - floor);
                assert_eq!(written, id.as_bytes());
                assert_eq!(CommandNumber::parse(&id), Some(number));
            }
        }
    }

    #[test]
    fn similar_ids_belong_to_users() {
        let ends =
            ["", "-", "-01", "-A", "-1-", "-1-2", "-2-01", "-2-1-0", "-1 ", "0-1", "-é", "-+1"];
        let ids = ends.map(|end| format!("~0123456789abcdef{end}"));
        let too_long = format!("~0123456789abcdef-1{:016}", 0);
        let others = ["", "~", "~123456789abcdef-1", "0123456789abcdef-1", &too_long];
        for id in ids.iter().map(String::as_str).chain(others) {
            assert_eq!(CommandNumber::parse(id), None, "{id}");
        }
    }
}
