//! Decodes config files and secret files.

/// Decodes UTF-8 or UTF-16, and removes the byte order mark. Windows PowerShell writes UTF-16. The
/// error describes the problem, but does not contain the text.
pub(super) fn decode(bytes: &[u8]) -> Result<String, String> {
    // Without a byte order mark, the first character shows the encoding, because it is ASCII.
    let text = match bytes {
        [0xff, 0xfe] | [0xfe, 0xff] => Err("the file has only a byte order mark".to_string()),
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Err("the file is UTF-32".to_string()),
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => decode_utf16(bytes, u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => decode_utf16(bytes, u16::from_be_bytes),
        _ => str::from_utf8(bytes)
            .map(str::to_string)
            .map_err(|error| format!("{} is not UTF-8 text", position(bytes, error.valid_up_to()))),
    }?;
    // Parsers end a comment only at a line feed.
    Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n"))
}

fn decode_utf16(bytes: &[u8], to_unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = bytes.as_chunks();
    let mut text = String::with_capacity(pairs.len());
    let error =
        |text: &str| format!("{} is not UTF-16 text", position(text.as_bytes(), text.len()));
    for character in char::decode_utf16(pairs.iter().copied().map(to_unit)) {
        text.push(character.map_err(|_| error(&text))?);
    }
    if rest.is_empty() { Ok(text) } else { Err(error(&text)) }
}

/// Returns the line and the column of the byte at this offset, in the format of `serde_json`.
pub(super) fn position(bytes: &[u8], offset: usize) -> String {
    let lines = bytes[..offset].split(|byte| *byte == b'\n');
    let column = lines.clone().next_back().map_or(0, <[u8]>::len) + 1;
    format!("line {} column {column}", lines.count())
}
