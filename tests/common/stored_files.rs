//! Reads the directories in `tests/released`. A line contains the name and the length of a file, or
//! a position in this file and the bytes there. A third word states how often these bytes repeat.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;

use data_encoding::HEXLOWER;

/// Creates the files of a description.
pub fn create_files(directory: &Path, text: &str) {
    fs::create_dir_all(directory).expect("a directory");
    let mut file = None;
    for line in text.lines() {
        let (first, second) = line.split_once(' ').expect("two words");
        if let Ok(position) = first.parse() {
            let (hex, count) = second.split_once(' ').unwrap_or((second, "1"));
            let block = HEXLOWER.decode(hex.as_bytes()).expect("hexadecimal digits");
            let block = block.repeat(count.parse().expect("a count"));
            let mut file: &File = file.as_ref().expect("the name of the file comes first");
            file.seek(SeekFrom::Start(position)).expect("a valid position");
            file.write_all(&block).expect("written");
        } else {
            let created = File::create(directory.join(first)).expect("a new file");
            created.set_len(second.parse().expect("a length")).expect("a sparse file");
            file = Some(created);
        }
    }
}
