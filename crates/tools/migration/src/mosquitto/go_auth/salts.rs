//! With the salt encoding `utf-8`, go-auth writes random bytes into its password file.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD};
use sluice_user_files::normalize_text;

const MAX_FILE_MIB: u64 = 256;

/// Returns the file as it would be with the salt encoding `base64`.
pub(super) fn read_as_base64(path: &Path) -> io::Result<String> {
    let (mut file, mut bytes) = (File::open(path)?.take((MAX_FILE_MIB << 20) + 1), Vec::new());
    file.read_to_end(&mut bytes)?;
    if file.limit() == 0 {
        return Err(io::Error::other(format!("the file is larger than {MAX_FILE_MIB} MiB")));
    }
    // A line break in a salt leaves such a line. It is reported as malformed.
    let convert =
        |line| encode_salt(line).filter(|text| !text.contains('\0')).unwrap_or_else(|| "?".into());
    let lines: Vec<String> = bytes.split(|byte| *byte == b'\n').map(convert).collect();
    Ok(normalize_text(&lines.join("\n")))
}

fn encode_salt(line: &[u8]) -> Option<String> {
    let fields: Vec<&[u8]> = line.rsplitn(3, |byte| *byte == b'$').collect();
    let has = |bytes: &[u8], part: &str| String::from_utf8_lossy(bytes).contains(part);
    let (start, salt, hash) = match fields[..] {
        [hash, salt, start] if has(start, ":PBKDF2$") => {
            (start, BASE64_STANDARD.encode(salt), hash)
        }
        [hash, salt, start] if has(start, ":$pbkdf2-") => {
            (start, BASE64_STANDARD_NO_PAD.encode(salt), hash)
        }
        _ => return String::from_utf8(line.to_vec()).ok(),
    };
    String::from_utf8([start, salt.as_bytes(), hash].join(&b'$')).ok()
}
