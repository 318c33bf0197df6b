//! Imports arbitrary password and ACL files of Mosquitto and go-auth. Sluice must accept every user
//! that results.

#![no_main]

const CONFIGS: [&str; 2] = [
    "password_file passwd\nacl_file acl",
    "plugin go-auth.so\nauth_opt_backends files\nauth_opt_files_password_path passwd\n\
     auth_opt_files_acl_path acl",
];

libfuzzer_sys::fuzz_target!(|files: (&str, &str)| {
    let folder = tempfile::tempdir().expect("a temporary folder");
    for config in CONFIGS {
        for (name, text) in [("conf", config), ("passwd", files.0), ("acl", files.1)] {
            std::fs::write(folder.path().join(name), text).expect("the folder is writable");
        }
        let import = sluice_migration::mosquitto::read(&folder.path().join("conf"), 0);
        for user in import.iter().flat_map(|import| &import.credentials) {
            assert_eq!(user.invalid_reason(), None);
        }
    }
});
