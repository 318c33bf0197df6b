//! Certificates and keys, as they look after they were copied, indented or joined.

use std::fs::File;
use std::io;
use std::path::Path;

use crate::text::{BYTE_ORDER_MARK, SAVE_AS_UTF8, decode, invalid, normalize_text, read_bytes};

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";
/// RFC 7468 requires this line length, and some parsers insist on it.
const LINE_CHARS: usize = 64;
/// The first byte of every certificate, key and key store in DER.
const DER_SEQUENCE: u8 = 0x30;

/// Reads a file, and applies [`normalize_pem`].
pub fn read_pem(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = read_bytes(File::open(path)?)?;
    let text = decode(&bytes, SAVE_AS_UTF8).map_err(|error| match bytes.first() {
        Some(&DER_SEQUENCE) => invalid(
            "the file is binary (DER or PKCS #12); convert it to PEM format with `openssl x509`, \
             `openssl pkey` or `openssl pkcs12`",
        ),
        Some(_) | None => error,
    })?;
    Ok(normalize_pem(&text))
}

/// Returns the sections of a PEM text in the strict form of RFC 7468, without the text around them.
/// Incomplete sections, and a text without sections, are kept for the parser to report.
pub fn normalize_pem(text: &str) -> String {
    if !text.contains(BEGIN) {
        return text.to_owned();
    }
    // A section that was copied from JSON has escaped line ends.
    let text = normalize_text(&text.replace("\\r", "\r").replace("\\n", "\n"));
    // A certificate that is commented out must not be trusted.
    let lines = text.split_inclusive('\n').filter(|line| !is_commented_out(line));
    let text: String = lines.collect();
    let section = |text| strict_section(text).unwrap_or_else(|| format!("{BEGIN}{text}\n"));
    text.split(BEGIN).skip(1).map(section).collect()
}

fn is_commented_out(line: &str) -> bool {
    let is_padding = |c: char| c.is_whitespace() || ['"', '\'', BYTE_ORDER_MARK].contains(&c);
    line.contains(BEGIN) && !line.trim_start_matches(is_padding).starts_with(DASHES)
}

/// `text` starts after [`BEGIN`].
fn strict_section(text: &str) -> Option<String> {
    let (label, rest) = text.split_once(DASHES)?;
    let (body, _) = rest.split_once(&format!("{END}{label}{DASHES}"))?;
    // Keys in OpenSSL's traditional encrypted form have headers, such as `DEK-Info: …`.
    let (headers, data): (Vec<&str>, Vec<&str>) = body.lines().partition(|line| line.contains(':'));
    let mut lines = vec![format!("{BEGIN}{label}{DASHES}")];
    lines.extend(headers.iter().map(|header| header.trim().to_owned()));
    lines.extend(headers.first().map(|_| String::new()));
    let is_data = |character: &char| !character.is_whitespace() && *character != BYTE_ORDER_MARK;
    let data: Vec<char> = data.into_iter().flat_map(str::chars).filter(is_data).collect();
    lines.extend(data.chunks(LINE_CHARS).map(String::from_iter));
    lines.push(format!("{END}{label}{DASHES}\n"));
    Some(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section() -> String {
        format!("-----BEGIN X Y-----\n{}\nQQ==\n-----END X Y-----\n", "A".repeat(LINE_CHARS))
    }

    #[test]
    fn copied_and_joined_sections_are_restored() {
        let clean = section().repeat(2);
        for line_end in ["\n", "\r\n", " \n\t", "\n\n", " ", "", "\\n", "\\r\\n"] {
            let text = format!("\u{feff}{}", section().replace('\n', line_end)).repeat(2);
            assert_eq!(normalize_pem(&format!("subject: a\n{text}\nend")), clean, "{line_end:?}");
        }
    }

    #[test]
    fn headers_and_incomplete_sections_are_kept() {
        let encrypted = "-----BEGIN K-----\nProc-Type: 4,ENCRYPTED\n\nQQ==\n-----END K-----\n";
        assert_eq!(normalize_pem(encrypted), encrypted);
        let truncated = section() + "-----BEGIN K-----\nQQ";
        assert_eq!(normalize_pem(&truncated).trim_end(), truncated);
    }

    #[test]
    fn a_section_that_is_commented_out_stays_out() {
        assert_eq!(normalize_pem(&format!("# {0}{0}", section())), section());
    }
}
