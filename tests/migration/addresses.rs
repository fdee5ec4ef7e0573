//! Access rules with an `address` condition.

use crate::site::Site;
use crate::support::{Client, Connect, Stream, Will};

const ACCESS_RULES: &str = "\
    deny address 10.9.0.0/16 to all on #\n\
    allow address 10.0.0.0/8, 2001:db8::/32 to all on plant/#\n\
    allow address 127.0.0.1 to publish on plant/#\n\
    deny client device to publish on #\n";

on_one_node_and_three!(rules_use_the_client_address_from_the_proxy_header);

fn connect_through_proxy(site: &Site, node: usize, address: &str, connect: &Connect) -> Client {
    let header = match address.contains(':') {
        true => format!("PROXY TCP6 {address} ::1 40000 1883\r\n"),
        false => format!("PROXY TCP4 {address} 127.0.0.1 40000 1883\r\n"),
    };
    // A client that is accepted here shows that the node has recovered.
    site.connect(node, &Connect::v5("probe")).disconnect();
    connect.open_over(Stream::tcp(site.second_listener_port(node)).after_sending(header.as_bytes()))
}

fn rules_use_the_client_address_from_the_proxy_header(nodes: usize) {
    let lines =
        "anonymous = true\nproxy_protocol = true\ntrusted_proxies = ['127.0.0.1']\n[access]\nrules = '{folder}/rules'";
    let mut site = Site::start_with_second_listener(nodes, &[], lines, &[("rules", ACCESS_RULES)]);
    for (address, is_allowed) in [
        ("10.1.2.3", true),
        ("::ffff:10.1.2.3", true),
        ("2001:db8::7", true),
        ("10.9.0.1", false),
        ("192.0.2.1", false),
    ] {
        let code = connect_through_proxy(&site, 0, address, &Connect::v5("client")).publish("plant/a", "x", 1);
        assert_eq!(code != 0x87, is_allowed, "{address}");
        let verdict = site.ctl(0, &["acl", "test", "-", "client", "publish", "plant/a", "--address", address]);
        assert_eq!(verdict["allowed"], is_allowed, "{address}");
    }
    let sessions = ["stays", "moves"].map(|name| Connect::v5(name).persistent());
    for session in &sessions {
        let mut client = connect_through_proxy(&site, 0, "10.1.2.3", session);
        assert_eq!(client.subscribe("plant/#", 1), 1);
        client.disconnect();
    }
    let _device = connect_through_proxy(
        &site,
        1,
        "10.1.2.3",
        &Connect::v5("device").will(Will::new("plant/will", "gone").qos(1)),
    );
    site.kill_and_restart();
    // After the restart, no node knows the client addresses that belong to the sessions and to the will.
    assert_eq!(site.connect(2, &Connect::v5("publisher")).publish("plant/a", "queued", 1), 0);
    let mut client = connect_through_proxy(&site, 1, "10.4.4.4", &sessions[0]);
    let mut payloads = [(); 2].map(|()| client.expect_publish().text());
    payloads.sort();
    assert_eq!(payloads, ["gone", "queued"]);
    connect_through_proxy(&site, 1, "192.0.2.1", &sessions[1]).expect_nothing();
}
