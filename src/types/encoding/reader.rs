//! Decodes primitive values from untrusted bytes, and encodes varints.
//!
//! A varint is encoded as LEB128: each byte contains seven bits of the number, lowest bits first.
//! The top bit is set in all bytes except for the last one. Only the shortest encoding of a number
//! is accepted, so that equal messages have equal bytes.
//!
//! The functions that run for each entry or datagram are always inlined. Otherwise they return
//! their results through memory, which stalls the processor.

use bytes::Bytes;

use super::DecodeError;

/// Maximum length of a varint in bytes.
pub const MAX_VARINT_BYTES: usize = 10;

/// Appends `value` as a varint.
#[inline]
pub fn put_varint(out: &mut Vec<u8>, value: u64) {
    each_varint_byte(value, |byte| out.push(byte));
}

/// Appends the length of `bytes` as a varint, and `bytes`.
pub fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Calls `put` with each byte of `value`, encoded as a varint.
pub fn each_varint_byte(mut value: u64, mut put: impl FnMut(u8)) {
    while value >= 0x80 {
        put(value as u8 | 0x80);
        value >>= 7;
    }
    put(value as u8);
}

/// Decodes a varint from the start of `bytes`, and advances `bytes` beyond it.
#[inline(always)]
pub fn take_varint(bytes: &mut &[u8]) -> Result<u64, DecodeError> {
    // Most numbers are lengths or differences that need one or two bytes.
    if let [byte @ ..0x80, rest @ ..] = *bytes {
        *bytes = rest;
        return Ok(u64::from(*byte));
    }
    if let [low, high @ 1..0x80, rest @ ..] = *bytes {
        *bytes = rest;
        return Ok(u64::from(low & 0x7f) | u64::from(*high) << 7);
    }
    let (mut value, mut at) = (0, 0);
    while at < MAX_VARINT_BYTES {
        let byte = *bytes.get(at).ok_or(DecodeError::TooShort)?;
        value |= u64::from(byte & 0x7f) << (7 * at);
        at += 1;
        if byte < 0x80 {
            // A last byte of zero is redundant, so the encoding is not the shortest. The tenth byte
            // has room for one bit only.
            if byte == 0 || (byte > 1 && at == MAX_VARINT_BYTES) {
                break;
            }
            *bytes = &bytes[at..];
            return Ok(value);
        }
    }
    Err(DecodeError::Varint)
}

/// Returns the length of `value` as a varint, in bytes.
pub const fn varint_len(value: u64) -> usize {
    let bits = (64 - value.leading_zeros()) as usize;
    if bits == 0 { 1 } else { bits.div_ceil(7) }
}

/// Provides the `Bytes` that `take_shared` returns slices of.
enum Backing<'a> {
    /// The input itself, if it can be shared without a copy.
    Given(&'a Bytes),
    /// A copy of the input, because the buffer of the input will be reused. The first call of
    /// `take_shared` makes the copy. Most messages need none.
    Lazy(Option<Bytes>),
}

/// Reads one value after another. Returns an error if the rest of the input is too short for a
/// value.
pub struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
    backing: Backing<'a>,
}

impl<'a> Reader<'a> {
    /// Reads from a buffer that will be reused.
    pub fn over(bytes: &'a [u8]) -> Reader<'a> {
        Reader { bytes, at: 0, backing: Backing::Lazy(None) }
    }

    /// Reads from bytes that can be shared without a copy.
    pub fn shared(bytes: &'a Bytes) -> Reader<'a> {
        Reader { bytes, at: 0, backing: Backing::Given(bytes) }
    }

    /// Returns the number of remaining bytes.
    pub fn left(&self) -> usize {
        self.bytes.len() - self.at
    }

    /// Reads `count` bytes.
    #[inline]
    pub fn take(&mut self, count: usize) -> Result<&'a [u8], DecodeError> {
        if count > self.left() {
            return Err(DecodeError::TooShort);
        }
        let taken = &self.bytes[self.at..self.at + count];
        self.at += count;
        Ok(taken)
    }

    /// Reads `count` bytes that can be kept longer than the input.
    #[inline(always)]
    pub fn take_shared(&mut self, count: usize) -> Result<Bytes, DecodeError> {
        let start = self.at;
        self.take(count)?;
        let whole: &Bytes = match &mut self.backing {
            Backing::Given(whole) => whole,
            Backing::Lazy(copy) => copy.get_or_insert_with(|| Bytes::copy_from_slice(self.bytes)),
        };
        Ok(whole.slice(start..start + count))
    }

    /// Reads as many bytes as the array contains.
    #[inline(always)]
    pub fn array<const COUNT: usize>(&mut self) -> Result<[u8; COUNT], DecodeError> {
        let array = *self.bytes[self.at..].first_chunk().ok_or(DecodeError::TooShort)?;
        self.at += COUNT;
        Ok(array)
    }

    /// Reads one byte.
    #[inline]
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        self.array::<1>().map(|[byte]| byte)
    }

    /// Reads a little-endian `u16`.
    pub fn u16(&mut self) -> Result<u16, DecodeError> {
        self.array().map(u16::from_le_bytes)
    }

    /// Reads a little-endian `u32`.
    #[inline]
    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        self.array().map(u32::from_le_bytes)
    }

    /// Reads a little-endian `u64`.
    #[inline]
    pub fn u64(&mut self) -> Result<u64, DecodeError> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads a byte that must be 0 or 1.
    pub fn flag(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Malformed),
        }
    }

    /// Reads a varint.
    #[inline(always)]
    pub fn varint(&mut self) -> Result<u64, DecodeError> {
        let mut rest = &self.bytes[self.at..];
        let value = take_varint(&mut rest)?;
        self.at = self.bytes.len() - rest.len();
        Ok(value)
    }

    /// Reads a varint that is the length of data that follows. Returns an error if fewer bytes
    /// remain.
    #[inline(always)]
    pub fn length(&mut self) -> Result<usize, DecodeError> {
        let length = self.varint()?;
        if length > self.left() as u64 { Err(DecodeError::TooShort) } else { Ok(length as usize) }
    }

    /// Reads a text after its length.
    pub fn text(&mut self) -> Result<&'a str, DecodeError> {
        let length = self.length()?;
        str::from_utf8(self.take(length)?).map_err(|_| DecodeError::Malformed)
    }

    /// Reads a varint that is the number of items that follow. Returns an error if it exceeds
    /// `limit`, or the number of remaining bytes, because each item has at least one byte.
    pub fn count(&mut self, limit: usize) -> Result<usize, DecodeError> {
        let count = self.varint()?;
        if count > limit as u64 {
            return Err(DecodeError::TooMany);
        }
        if count > self.left() as u64 { Err(DecodeError::TooShort) } else { Ok(count as usize) }
    }

    /// Reads all remaining bytes.
    #[inline]
    pub fn rest(&mut self) -> &'a [u8] {
        let rest = &self.bytes[self.at..];
        self.at = self.bytes.len();
        rest
    }

    /// Returns an error if there are remaining bytes.
    pub fn finish(self) -> Result<(), DecodeError> {
        if self.left() == 0 { Ok(()) } else { Err(DecodeError::Trailing) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(bytes: &[u8]) -> Result<u64, DecodeError> {
        let mut reader = Reader::over(bytes);
        let value = reader.varint()?;
        reader.finish()?;
        Ok(value)
    }

    #[test]
    fn numbers_around_powers_of_two_survive_a_round_trip() {
        let borders = (0..64).flat_map(|bit| {
            let power = 1u64 << bit;
            [power - 1, power, power + 1]
        });
        for value in borders.chain([u64::MAX - 1, u64::MAX]) {
            let mut out = Vec::new();
            put_varint(&mut out, value);
            assert_eq!(read(&out), Ok(value));
            assert_eq!(out.len(), varint_len(value));
            assert!(out.len() <= MAX_VARINT_BYTES);
            for cut in 0..out.len() {
                assert_eq!(read(&out[..cut]), Err(DecodeError::TooShort));
            }
        }
    }

    #[test]
    fn only_the_shortest_encoding_is_accepted() {
        assert_eq!(read(&[0x80, 0x00]), Err(DecodeError::Varint));
        assert_eq!(read(&[0xff, 0x80, 0x00]), Err(DecodeError::Varint));
        let mut ten = [0x80; 10];
        ten[9] = 0;
        assert_eq!(read(&ten), Err(DecodeError::Varint));
    }

    #[test]
    fn numbers_beyond_64_bits_are_rejected() {
        let mut ten = [0xff; 10];
        ten[9] = 1;
        assert_eq!(read(&ten), Ok(u64::MAX));
        for last in 2..=0xff {
            ten[9] = last;
            assert_eq!(read(&ten), Err(DecodeError::Varint), "{last:#x}");
        }
    }

    #[test]
    fn shared_slices_of_one_buffer_use_one_copy() {
        let buffer = *b"abcdef";
        let mut reader = Reader::over(&buffer);
        let first = reader.take_shared(2).unwrap();
        reader.take(1).unwrap();
        let second = reader.take_shared(3).unwrap();
        assert_eq!((&first[..], &second[..]), (&b"ab"[..], &b"def"[..]));
        assert_eq!(second.as_ptr() as usize - first.as_ptr() as usize, 3);
        assert_eq!(reader.take_shared(1), Err(DecodeError::TooShort));
    }

    proptest! {
        #[test]
        fn each_number_has_one_encoding(bytes in proptest::collection::vec(any::<u8>(), 0..12)) {
            if let Ok(value) = read(&bytes) {
                let mut out = Vec::new();
                put_varint(&mut out, value);
                prop_assert_eq!(out, bytes);
            }
        }
    }
}
