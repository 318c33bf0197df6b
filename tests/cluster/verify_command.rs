//! `sluice verify` with several addresses.

mod long {
    use sluice_harness::verify::Verify;

    use crate::nodes::nodes;

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn the_clients_of_a_dead_node_resume_on_the_others() {
        let mut nodes = nodes(3, &["WARN"]);
        let hosts = Vec::from_iter(nodes.iter().map(|node| node.address().to_string())).join(",");
        let start =
            |qos| Verify::start(&format!("--hosts {hosts} --clients 9 --rate 200 --qos {qos}"));
        let mut checks = [1, 2].map(start);
        checks.iter_mut().for_each(Verify::await_deliveries);
        nodes[0].kill();
        for mut verify in checks {
            verify.await_line(&nodes[0].address().to_string());
            verify.await_line("17 of 17 connected");
            verify.await_deliveries();
            let report = verify.finish("passed");
            assert!(report["connections_lost"].as_u64() >= Some(4), "{report}");
            assert!(report["ok"] == report["sent"] && report["sessions_lost"] == 0, "{report}");
        }
    }
}
