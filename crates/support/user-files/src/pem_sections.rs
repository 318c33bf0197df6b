//! Certificates and keys in PEM format.

use std::fs::File;
use std::io;
use std::path::Path;

use pem::{EncodeConfig, LineEnding, Pem};

use crate::text::{BYTE_ORDER_MARK, SAVE_AS_UTF8, decode, invalid, normalize_text, read_bytes};

const BEGIN: &str = "-----BEGIN ";
/// The first byte of every certificate, key and key store in DER.
const DER_SEQUENCE: u8 = 0x30;

/// Returns the sections of a file in the strict form of RFC 7468, for another parser. Fails if there
/// are none.
pub fn read_pem(path: impl AsRef<Path>) -> io::Result<String> {
    let sections = read_pem_sections(path)?;
    if sections.is_empty() {
        return Err(invalid("the file has no certificate or key in PEM format"));
    }
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    Ok(sections.iter().map(|section| pem::encode_config(section, config)).collect())
}

/// Reads a file, and applies [`parse_pem`].
pub fn read_pem_sections(path: impl AsRef<Path>) -> io::Result<Vec<Pem>> {
    let bytes = read_bytes(File::open(path)?)?;
    let text = decode(&bytes, SAVE_AS_UTF8).map_err(|error| match bytes.first() {
        Some(&DER_SEQUENCE) => invalid(
            "the file is binary (DER or PKCS #12); convert it to PEM format with `openssl x509`, \
             `openssl pkey` or `openssl pkcs12`",
        ),
        Some(_) | None => error,
    })?;
    parse_pem(&text)
}

/// Returns the sections, and ignores the text around them.
pub fn parse_pem(text: &str) -> io::Result<Vec<Pem>> {
    // By itself, `pem` would trust a certificate whose first line is commented out, and would skip a
    // section without an end, as in a file that is still being written.
    let text: String =
        normalize_text(text).split_inclusive('\n').filter(|line| !is_commented_out(line)).collect();
    let sections = pem::parse_many(&text).ok();
    let complete = sections.filter(|sections| sections.len() == text.matches(BEGIN).count());
    complete.ok_or_else(|| invalid("invalid PEM: check the line breaks and the END line"))
}

fn is_commented_out(line: &str) -> bool {
    let is_padding = |c: char| c.is_whitespace() || ['"', '\'', BYTE_ORDER_MARK].contains(&c);
    line.contains(BEGIN) && !line.trim_start_matches(is_padding).starts_with("-----")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECTION: &str = "-----BEGIN X Y-----\nQUJD\nRA==\n-----END X Y-----\n";

    fn sections(count: usize) -> Vec<Pem> {
        vec![Pem::new("X Y", b"ABCD".to_vec()); count]
    }

    #[test]
    fn sections_can_be_indented_and_joined() {
        for line_end in ["\n", "\r\n", "\r", " \n\t", " ", ""] {
            let text = format!("\u{feff}{}", SECTION.replace('\n', line_end)).repeat(2);
            let found = parse_pem(&format!("subject: a\n{text}\nend")).unwrap();
            assert_eq!(found, sections(2), "{line_end:?}");
        }
    }

    #[test]
    fn escaped_or_doubled_line_breaks_are_an_error() {
        for line_end in ["\\n", "\\r\\n", "\n\n"] {
            let error = parse_pem(&SECTION.replace('\n', line_end)).unwrap_err().to_string();
            assert!(error.contains("check the line breaks"), "{error}");
        }
    }

    #[test]
    fn the_headers_of_an_encrypted_key_are_kept() {
        let key = parse_pem("-----BEGIN K-----\r\nDEK-Info: a\r\n\r\nQQ==\r\n-----END K-----");
        assert_eq!(key.unwrap()[0].headers().get("DEK-Info"), Some("a"));
    }

    #[test]
    fn a_section_without_an_end_is_an_error() {
        let text = format!("{SECTION}-----BEGIN K-----\nQQ");
        assert_eq!(pem::parse_many(&text).unwrap(), sections(1), "the library skips it");
        assert!(parse_pem(&text).is_err());
    }

    #[test]
    fn a_section_that_is_commented_out_stays_out() {
        let text = format!("# {SECTION}{SECTION}");
        assert_eq!(pem::parse_many(&text).unwrap(), sections(2), "the library reads it");
        assert_eq!(parse_pem(&text).unwrap(), sections(1));
    }
}
