//! Tells the operator how to start Sluice after an import, and what would keep it from starting.
//!
//! The import usually runs as root, so it can read TLS keys that the broker cannot.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::config_file::ConfigFile;
use super::report::section;
use crate::config::{Config, EngineKind};
use crate::transfer::folder_owner::FolderOwner;

/// The sandbox in `config/package/sluice.service` hides these folders, and allows writing only to
/// the state folder.
const HIDDEN_FROM_SERVICE: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];
const SERVICE_STATE_FOLDER: &str = "/var/lib/sluice";

/// Permission bits for users who are neither the owner of a file nor in its group.
const OTHERS_READ: u32 = 0o004;
const OTHERS_EXECUTE: u32 = 0o001;

/// Returns what the operator has to do before Sluice can start. This is usually nothing.
pub(super) fn before_start(file: &ConfigFile, config: &Config) -> String {
    let mut files = tls_files(config);
    let mut text = String::new();
    if file.is_for_service() {
        let is_hidden =
            |path: &mut PathBuf| HIDDEN_FROM_SERVICE.iter().any(|folder| path.starts_with(folder));
        let hidden = files.extract_if(.., is_hidden).map(|path| path.display().to_string());
        text += &section(
            "The service cannot see these files. Move them to /etc/sluice, and change their paths \
             in sluice.yml",
            &hidden.collect::<Vec<_>>(),
        );
        let socket = config.listener.unix.iter().map(|unix| &unix.path);
        let outside =
            socket.filter(|path| path.is_absolute() && !path.starts_with(SERVICE_STATE_FOLDER));
        text += &section(
            "The service cannot create this socket. Set listener.unix.path to a file in \
             /var/lib/sluice",
            &outside.map(|path| path.display().to_string()).collect::<Vec<_>>(),
        );
    }
    if let Some(user) = FolderOwner::required_for(&config.storage.embedded.path).map(User::new) {
        files.push(file.path.clone());
        files.retain(|path| path.exists() && !user.can_read(path));
        let commands: BTreeSet<_> =
            files.iter().flat_map(|path| user.commands_to_allow(path)).collect();
        let heading = format!(
            "Sluice runs as user {}, who cannot read some of the files that it needs. Grant \
             access with these commands (setfacl is in the acl package)",
            user.name
        );
        text += &section(&heading, &Vec::from_iter(commands));
        let links = files.iter().filter(|path| path.is_symlink());
        text += &section(
            "After a certificate renewal, these links point to new files. Run setfacl on the new \
             files in a deploy hook (certbot: a script in /etc/letsencrypt/renewal-hooks/deploy)",
            &links.map(|path| path.display().to_string()).collect::<Vec<_>>(),
        );
    }
    text
}

/// Returns the last sections of the report: the data folder, the environment variables that must
/// stay set, and the command that starts Sluice.
pub(super) fn start(file: &ConfigFile, config: &Config) -> String {
    let command = if file.is_for_service() {
        "sudo systemctl start sluice".to_owned()
    } else {
        let program = std::env::args_os().next().map_or("sluice".into(), PathBuf::from);
        format!("{} --config {}", shell_word(&program), shell_word(&file.path))
    };
    let heading = match config.storage.engine {
        EngineKind::Embedded => "Start Sluice",
        EngineKind::Cluster => "Add the same settings on the other nodes, and start all nodes",
    };
    let mut text = String::new();
    if config.storage.engine == EngineKind::Embedded {
        let folder = &config.storage.embedded.path;
        let folder = std::path::absolute(folder).unwrap_or_else(|_| folder.clone());
        text += &section("The data is in", &[folder.display().to_string()]);
    }
    if file.adds_secrets() {
        let heading = "This file now contains secrets, so other users cannot read it. Make sure \
                       that Sluice's user can";
        text += &section(heading, &[file.path.display().to_string()]);
    }
    if !file.is_for_service() {
        text += &section("Keep these environment variables set", &file.needed_variables());
    }
    text + &section(heading, &[command])
}

fn tls_files(config: &Config) -> Vec<PathBuf> {
    let mut files = BTreeSet::new();
    for tls in config.listener.tcp.iter().filter_map(|listener| listener.tls.as_ref()) {
        files.extend(
            tls.identities.iter().flat_map(|identity| [&identity.cert_file, &identity.key_file]),
        );
        files.extend(tls.ca_file.iter().chain(&tls.crl_file));
    }
    files.into_iter().cloned().collect()
}

/// The user who runs the broker.
struct User {
    owner: FolderOwner,
    /// The user name, or the numeric user ID if `/etc/passwd` has no entry for it.
    name: String,
    /// Supplementary groups, such as `ssl-cert`.
    groups: Vec<u32>,
}

impl User {
    fn new(owner: FolderOwner) -> Self {
        let id = owner.user.to_string();
        let account = read_entries("/etc/passwd").into_iter().find(|[_, _, user, _]| *user == id);
        let name = account.map_or(id, |[name, ..]| name);
        let groups = read_entries("/etc/group")
            .into_iter()
            .filter(|[.., members]| members.split(',').any(|member| member == name))
            .filter_map(|[_, _, group, _]| group.parse().ok())
            .collect();
        Self { owner, name, groups }
    }

    fn can_read(&self, path: &Path) -> bool {
        // Use a separate thread, because a thread that drops root privileges cannot regain them.
        let open = || -> io::Result<File> {
            sluice_platform::switch_thread_user(self.owner.user, self.owner.group, &self.groups)?;
            File::open(path)
        };
        std::thread::scope(|scope| scope.spawn(open).join()).is_ok_and(|opened| opened.is_ok())
    }

    /// Returns the commands that let this user read a file. Unlike `chown`, `setfacl` takes no
    /// permission away from the old broker, so the operator can still roll back.
    fn commands_to_allow(&self, file: &Path) -> Vec<String> {
        // Certificates are often links into another folder.
        let target = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
        let folders = file.ancestors().skip(1).chain(target.ancestors().skip(1));
        let needed = folders.map(|folder| (folder, OTHERS_EXECUTE, 'x'));
        let lacks_permission = |path: &Path, bit: u32| {
            fs::metadata(path).is_ok_and(|metadata| {
                metadata.mode() & bit == 0 && metadata.uid() != self.owner.user
            })
        };
        needed
            .chain([(target.as_path(), OTHERS_READ, 'r')])
            .filter(|(path, bit, _)| lacks_permission(path, *bit))
            .map(|(path, _, letter)| {
                format!("sudo setfacl -m u:{}:{letter} {}", self.name, shell_word(path))
            })
            .collect()
    }
}

/// Returns the first four fields of each line in `/etc/passwd` (name, password, user ID, group ID)
/// or `/etc/group` (name, password, group ID, members).
fn read_entries(file: &str) -> Vec<[String; 4]> {
    let fields = |line: &str| line.split(':').take(4).map(str::to_owned).collect::<Vec<_>>();
    let text = fs::read_to_string(file).unwrap_or_default();
    text.lines().filter_map(|line| fields(line).try_into().ok()).collect()
}

/// Quotes a path if a shell would split or expand it.
fn shell_word(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text.chars().all(|c| c.is_alphanumeric() || "./_-".contains(c));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}
