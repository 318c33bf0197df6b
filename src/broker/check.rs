//! `sluice check-config`: makes the checks that a start makes after it has read the settings. It
//! changes no file and no service, so it can run beside a broker.

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net;
use std::path::Path;

use rustix::fs::{Access, access};
use sluice_accounts::check_account_name;
use sluice_security::{check_credentials_file, check_new_password};
use sluice_telemetry::clock::wall_ms;

use crate::config::{Config, ConfigErrors, EngineKind};
use crate::error::BoxError;
use crate::plan::Plan;

/// The warnings about a setting, or its error.
type Outcome = Result<Vec<String>, String>;

/// Returns the warnings, or all errors.
pub fn check(config: &Config) -> Result<Vec<String>, ConfigErrors> {
    let (mut warnings, mut errors) = (Vec::new(), Vec::new());
    let mut report = |key: &str, outcome: Outcome| match outcome {
        Ok(found) => warnings.extend(found.iter().map(|warning| format!("{key}: {warning}"))),
        Err(error) => errors.push(format!("{key}: {error}")),
    };
    let accounts = &config.accounts;
    report("security.admin.username", without_warnings(check_account_name(&accounts.username)));
    if let Some(password) = &accounts.password {
        report("security.admin.password", without_warnings(check_new_password(password)));
    }
    report("security.credentials-file", check_credentials_file(&config.security));
    if let Some(file) = &config.plan_file {
        report("license.file", without_warnings(Plan::load(file, wall_ms() / 1000)));
    }
    if config.storage.engine == EngineKind::Embedded {
        report("storage.embedded.path", check_folder(&config.storage.embedded.path));
    }
    #[cfg(feature = "cluster")]
    if config.storage.engine == EngineKind::Cluster {
        report(
            "queue.kafka",
            without_warnings(super::storage::cluster::kafka_settings(config).check()),
        );
        report("redis.ssl", without_warnings(config.storage.redis.check_certificates()));
    }
    report("server.address", check_address(config.admin.bind));
    for tcp in &config.listener.tcp {
        report(&tcp.id.key("bind_address"), check_address(tcp.bind));
    }
    for unix in &config.listener.unix {
        report(&unix.id.key("path"), check_socket_file(&unix.path, config));
    }
    if errors.is_empty() { Ok(warnings) } else { Err(ConfigErrors(errors)) }
}

/// Connects to the services of a cluster, for `--connect`. Returns the warnings, or all problems.
pub fn check_services(config: &Config) -> Result<Vec<String>, BoxError> {
    match config.storage.engine {
        EngineKind::Embedded => Ok(vec!["--connect has no effect with embedded storage".into()]),
        #[cfg(feature = "cluster")]
        EngineKind::Cluster => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(super::storage::cluster::inspect(config)).map_err(|problems| {
                format!("Kafka or Redis needs attention:\n  {}", problems.join("\n  ")).into()
            })
        }
        #[cfg(not(feature = "cluster"))]
        EngineKind::Cluster => unreachable!("the configuration is invalid without this feature"),
    }
}

fn without_warnings<T>(result: Result<T, impl ToString>) -> Outcome {
    result.map(|_| Vec::new()).map_err(|error| error.to_string())
}

/// Checks that the folder exists or can be created. Missing permissions are only a warning, because
/// the broker may run as another user.
fn check_folder(folder: &Path) -> Outcome {
    let existing = folder.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    if !existing.is_dir() {
        return Err(format!("{} is not a folder", existing.display()));
    }
    let warning = |error| format!("this user cannot write to {}: {error}", existing.display());
    Ok(access(existing, Access::WRITE_OK).err().map(warning).into_iter().collect())
}

/// Does not check the port, which a running broker would occupy.
fn check_address(address: SocketAddr) -> Outcome {
    match UdpSocket::bind((address.ip(), 0)) {
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {
            Err(format!("{} is not an address of this machine", address.ip()))
        }
        Ok(_) | Err(_) => Ok(Vec::new()),
    }
}

fn check_socket_file(path: &Path, config: &Config) -> Outcome {
    net::SocketAddr::from_pathname(path).map_err(|error| error.to_string())?;
    if path.symlink_metadata().is_ok_and(|file| !file.file_type().is_socket()) {
        return Err(format!("{} exists, and is not a socket", path.display()));
    }
    let absolute = |path| std::path::absolute(path).map_err(|error| error.to_string());
    let mut folder = absolute(path)?;
    folder.pop();
    // A start creates the data folder before it opens the listeners.
    let will_be_created = absolute(&config.storage.embedded.path)?.starts_with(&folder);
    if !will_be_created && folder.try_exists().is_ok_and(|exists| !exists) {
        return Err(format!("the folder {} does not exist", folder.display()));
    }
    check_folder(&folder)
}
