//! The password hashes of Django.

use serde_json::json;
use sluice_harness::operator;
use sluice_harness::tokens::answer;

use super::{REFUSED, SECRET, Site, login};
use crate::ctl_command::Ctl;

/// Made with each hasher of Django 5.2. The second has the iterations of Django 6.0.
const HASHES: [&str; 8] = [
    "pbkdf2_sha256$1000$Qm3xT7aLw2Zr$t74SlpyKiaL1xrOhm5h6dIjYGIoG08k/OvbdCTJHAvQ=",
    "pbkdf2_sha256$1200000$Qm3xT7aLw2Zr$qZl+lGhwwQwqFe8/6ssIwPzdAEVGySKWMsuDhiV7Eos=",
    "pbkdf2_sha1$1000$Qm3xT7aLw2Zr$cNa+n8BH7dcKyTynEcxAIYZ7c9s=",
    "argon2$argon2id$v=19$m=64,t=2,p=8$UW0zeFQ3YUx3Mlpy$c86aasyDFD21RFazllnLKpOkHBoVekVmxBu8Bq+7v+U",
    "bcrypt_sha256$$2b$04$MJHCxJFyHS1P0OLFOETuTe7JU348wfIE/ZpfHdFyJaUfsYXHdztP6",
    "bcrypt$$2b$04$SJJJq4CufcJ6qgdsJsOe2OjqmYtqpCFr5HjFX1gBGFH0h6YO8Fzb6",
    "scrypt$64$Qm3xT7aLw2Zr$8$5$/xfduX5DyB3o/iXP/Ya/JN/R6xU+U+Vv8fp8fFWHP3pNOgTWrcQAWUe8n04CQJQC+ybpr\
     zhrMz1GGXj94bdqvg==",
    "md5$Qm3xT7aLw2Zr$4b0395da06a1478bac755273f33c112e",
];

fn users(format: impl Fn(&str, &str) -> String) -> Vec<String> {
    HASHES.iter().enumerate().map(|(n, hash)| format(&format!("django-{n}"), hash)).collect()
}

pub(super) fn with_sql(site: &Site) {
    let rows = users(|name, hash| format!("('{name}', '{hash}')")).join(",");
    site.database.run(&format!(
        "CREATE TABLE auth_user (username text, password text); INSERT INTO auth_user VALUES {rows}"
    ));
    check(site, "SELECT password AS password_hash FROM auth_user WHERE username = ${username}");
}

pub(super) fn with_redis(site: &Site) {
    site.database
        .run(&users(|name, hash| format!("HSET mqtt:{name} password_hash {hash}")).join("\n"));
    check(site, "HMGET mqtt:${username} password_hash is_superuser");
}

fn check(site: &Site, query: &str) {
    site.configure(&[&json!({ "loginQuery": query })]);
    users(|name, _| name.to_owned()).iter().for_each(|name| site.check_password(name));
}

#[test]
fn a_csv_file_can_contain_them_within_the_limits_of_cost() {
    let broker = operator::setup_basic().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let path = ctl.folder.path().join("users.csv");
    let import = |lines: &str| {
        std::fs::write(&path, format!("username,password_hash\n{lines}")).unwrap();
        ctl.run_with(&["credentials", "import", path.to_str().unwrap()], "")
    };
    let output = import(&users(|name, hash| format!("{name},\"{hash}\"\n")).concat());
    assert!(output.status.success(), "{output:?}");
    for user in users(|name, _| name.to_owned()) {
        let connect = |password| login(&user, "").password(password);
        assert_eq!(
            [SECRET, "s3cre"].map(|it| answer(&broker, &connect(it))),
            [0, REFUSED],
            "{user}"
        );
    }
    for (number, old, new, reason) in [
        (0, "$1000$", "$5000001$", "too expensive"),
        (2, "$1000$", "$5000001$", "too expensive"),
        (3, "m=64", "m=1048576", "too expensive"),
        (4, "$04$", "$15$", "too expensive"),
        (5, "$04$", "$15$", "too expensive"),
        (6, "$64$", "$65536$", "too expensive"),
        (6, "$8$5$", "$4294967295$4294967295$", "too expensive"),
        (6, "$64$", "$63$", "known format"),
        (7, "md5", "!md5", "known format"),
    ] {
        let output = import(&format!("ann,\"{}\"", HASHES[number].replace(old, new)));
        assert!(
            !output.status.success() && format!("{output:?}").contains(reason),
            "{new}: {output:?}"
        );
    }
}
