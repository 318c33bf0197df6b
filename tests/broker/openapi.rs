//! The OpenAPI document of the REST API, and its explorer.

use std::io::Write;
use std::process::Command;

use sluice_harness::operator::{self, Operator};
use sluice_harness::programs::{packages_folder, require, text};

/// SEC-9: the document is valid OpenAPI.
#[test]
#[ignore = "needs Python packages: use `tests/run`"]
fn the_openapi_document_is_valid() {
    let python = packages_folder().join("venv/bin/python");
    require(&python, &["-c", "import openapi_spec_validator"]);
    let broker = operator::setup().start();
    let document = Operator::anonymous(&broker).get("/v3/api-docs").ok();
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(document.to_string().as_bytes()).unwrap();
    let mut validate = Command::new(python);
    validate.args(["-m", "openapi_spec_validator", "--validation-errors", "all"]).arg(file.path());
    let output = validate.output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
}

/// Logs in with the generated client, and prints the name of the account.
const GENERATED_CLIENT_CALLS: &str = "
import sys
from generated import AuthenticatedClient, Client
from generated.api.auth import auth_login, auth_user
from generated.models import LoginBody

url, password = sys.argv[1:]
login = auth_login.sync(client=Client(url), body=LoginBody(username='admin', password=password))
print(auth_user.sync(client=AuthenticatedClient(url, login.token)).username)
";

/// SEC-9: a code generator accepts the whole document without a warning, and its client works.
#[test]
#[ignore = "needs Python packages: use `tests/run`"]
fn a_client_generated_from_the_openapi_document_works() {
    let python = packages_folder().join("venv/bin/python");
    require(&python, &["-c", "import openapi_python_client"]);
    let broker = operator::setup().start();
    let document = Operator::anonymous(&broker).get("/v3/api-docs").ok();
    let folder = tempfile::TempDir::new().unwrap();
    std::fs::write(folder.path().join("api.json"), document.to_string()).unwrap();
    // By default, the generator also runs a formatter, and warns if that is not in PATH.
    std::fs::write(folder.path().join("config.yml"), "post_hooks: []").unwrap();
    let run = |arguments: &[&str]| {
        let mut command = Command::new(&python);
        // Clear the environment, so that the client does not pick up an HTTP proxy from it.
        let output = command.args(arguments).env_clear().current_dir(&folder).output().unwrap();
        assert!(output.status.success(), "{}", text(&output));
        String::from_utf8(output.stdout).unwrap()
    };
    let generate = "-m openapi_python_client generate --fail-on-warning --path api.json \
                    --config config.yml --meta none --output-path generated";
    run(&generate.split(' ').collect::<Vec<_>>());
    let url = format!("http://{}", broker.http_address());
    assert_eq!(run(&["-c", GENERATED_CLIENT_CALLS, &url, operator::PASSWORD]), "admin\n");
}

/// SEC-9: the API explorer loads nothing from other hosts.
#[test]
fn the_api_explorer_works_without_internet_access() {
    let broker = operator::setup().start();
    let anonymous = Operator::anonymous(&broker);
    let page = anonymous.get("/swagger-ui/").text;
    let linked = |attribute: &str| page.split(attribute).skip(1).collect::<Vec<_>>();
    let parts = [linked("src=\""), linked("href=\"")].concat();
    assert!(parts.len() >= 3, "scripts and styles: {page}");
    for part in parts {
        let path = part.split('"').next().unwrap();
        assert!(!path.contains("//"), "loaded from another host: {path}");
        let response = match path.strip_prefix("..") {
            Some(path) => anonymous.get(path),
            None => anonymous.get(&format!("/swagger-ui/{path}")),
        };
        assert_eq!(response.status, 200, "{path}");
        if path == "start.js" {
            assert!(response.text.contains("../v3/api-docs"), "{}", response.text);
        }
    }
}

/// SEC-9: unknown paths and methods return the same JSON errors as everything else.
#[test]
fn unknown_api_paths_return_a_json_error() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    for path in ["/api", "/api/", "/api/nothing", "/api/client-session/a/b?clientId=c"] {
        operator.get(path).refused(404);
    }
    operator.request("PUT", "/api/client-session", None).refused(405);
    assert_eq!(operator.get("/nothing").text.split("\r\n\r\n").nth(1), Some(""));
}
