//! An operator creates, suspends, deletes and restores tenants in a cluster.

use sluice_harness::scenarios::tenant_life as cases;

use crate::nodes::nodes_with_own_settings;

#[test]
fn two_nodes_agree_on_the_life_of_a_tenant() {
    let nodes = nodes_with_own_settings(&[cases::settings(None), cases::settings(None)], &[]);
    cases::a_name_is_given_once_and_takes_nothing_unasked(&nodes[0], &nodes[1]);
    cases::fill(&nodes[0], &nodes[1]);
    cases::a_suspension_loses_nothing(&nodes[0], &nodes[1]);
    let _request = cases::begin_deletion(&nodes[1]);
    cases::a_later_tenant_inherits_nothing(&nodes[1]);
}

mod long {
    use sluice_harness::services::services;
    use tempfile::NamedTempFile;

    use super::*;
    use crate::cluster_backup::{back_up, check, sluice};

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn another_node_finishes_a_deletion_and_a_backup_undoes_it() {
        let trigger = NamedTempFile::new().unwrap();
        let prefix = services().prefix();
        let prefixes = ["TB_KAFKA_PREFIX", "CACHE_PREFIX"].map(|it| (it.into(), prefix.clone()));
        let with_prefixes =
            |settings: Vec<(String, String)>| [settings, prefixes.to_vec()].concat();
        let settings = [Some(trigger.path()), None].map(cases::settings).map(with_prefixes);
        let mut nodes = nodes_with_own_settings(&settings, &["WARN"]);
        cases::a_name_is_given_once_and_takes_nothing_unasked(&nodes[0], &nodes[1]);
        cases::fill(&nodes[0], &nodes[1]);
        let backup = nodes[1].folder().join("backup");
        check(&back_up(&nodes[1], &backup), true, "sessions");
        let _request = cases::begin_deletion(&nodes[1]);
        assert!(!nodes[0].await_exit().success());
        cases::a_later_tenant_inherits_nothing(&nodes[1]);
        nodes[1].stop();
        let restore = ["restore", backup.to_str().unwrap(), "--overwrite"];
        check(&sluice(&restore, &with_prefixes(nodes[1].storage_settings())), true, "sessions");
        nodes[1].start_again();
        cases::the_first_tenant_is_back(&nodes[1]);
    }
}
