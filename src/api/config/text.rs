//! Decodes config files and secret files.

/// The encodings that `decode` accepts, for error messages.
pub(super) const ENCODINGS: &str = "UTF-8, or UTF-16 with a byte order mark";

/// Decodes a file and removes its byte order mark. The error names the first invalid position, but
/// does not contain the text.
pub(super) fn decode(bytes: &[u8]) -> Result<String, String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    // Parsers end a comment only at a line feed.
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    match text.find(char::REPLACEMENT_CHARACTER).filter(|_| is_malformed) {
        Some(at) => {
            Err(format!("{} is not {} text", position(text.as_bytes(), at), encoding.name()))
        }
        None => Ok(text),
    }
}

/// Returns the line and the column of the byte at this offset, in the format of `serde_json`.
pub(super) fn position(bytes: &[u8], offset: usize) -> String {
    let lines = bytes[..offset].split(|byte| *byte == b'\n');
    let column = lines.clone().next_back().map_or(0, <[u8]>::len) + 1;
    format!("line {} column {column}", lines.count())
}
