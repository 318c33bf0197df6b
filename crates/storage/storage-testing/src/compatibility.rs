//! Checks compatibility with the records of earlier releases, which are kept as files in the
//! repository. An old record must decode to the same values as one that the current code encodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// If this environment variable is set, [`check`] writes the samples into the file for the current
/// release.
const WRITE_VARIABLE: &str = "SLUICE_TESTS_WRITE_DATA";

/// Compares the records in `folder` with `samples`, which the current code has encoded. `folder`
/// may be relative to the test's crate, and has one file for each release. Each line contains the
/// name of a record and its bytes in hexadecimal.
///
/// `read` receives the name and the bytes of a record. It decodes the record according to its name,
/// and returns a string with all of its fields. A stored record and the sample with the same name
/// must produce the same string.
///
/// # Panics
///
/// Panics if a record cannot be read, if its meaning has changed, or if no file has a record for
/// one of the samples.
pub fn check(folder: &Path, samples: &[(&str, Vec<u8>)], read: impl Fn(&str, &[u8]) -> String) {
    if std::env::var_os(WRITE_VARIABLE).is_some() {
        let line = |(name, bytes): &(&str, Vec<u8>)| format!("{name} {}\n", to_hex(bytes));
        let file = folder.join(format!("{}.txt", env!("CARGO_PKG_VERSION")));
        fs::create_dir_all(folder).expect("the folder can be written");
        fs::write(file, samples.iter().map(line).collect::<String>())
            .expect("the file can be written");
    }
    let samples: BTreeMap<&str, &[u8]> =
        samples.iter().map(|(name, bytes)| (*name, bytes.as_slice())).collect();
    let mut unchecked: BTreeSet<&str> = samples.keys().copied().collect();
    for entry in fs::read_dir(folder).expect("the folder exists") {
        let path = entry.expect("the folder can be listed").path();
        for line in fs::read_to_string(&path).expect("the file can be read").lines() {
            let (name, digits) = line.split_once(' ').expect("a name and hexadecimal bytes");
            let sample = samples.get(name).expect("the current code has a sample with this name");
            let location = format!("{name} in {}", path.display());
            assert_eq!(read(name, &from_hex(digits)), read(name, sample), "{location}");
            unchecked.remove(name);
        }
    }
    assert!(
        unchecked.is_empty(),
        "no file contains {unchecked:?}: set {WRITE_VARIABLE}=1 to write a file for this release"
    );
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(digits: &str) -> Vec<u8> {
    let byte = |offset| {
        u8::from_str_radix(&digits[offset..offset + 2], 16).expect("two hexadecimal digits")
    };
    (0..digits.len()).step_by(2).map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_that_is_in_no_file_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        for file in ["0.0.1.txt", "0.0.2.txt"] {
            fs::write(folder.path().join(file), "old 01\n").unwrap();
        }
        let (path, samples) = (folder.path(), [("old", vec![1]), ("new", vec![2])]);
        let result = std::panic::catch_unwind(|| check(path, &samples, |_, bytes| to_hex(bytes)));
        let message = result.unwrap_err().downcast::<String>().unwrap();
        assert!(message.starts_with(r#"no file contains {"new"}"#), "{message}");
    }
}
