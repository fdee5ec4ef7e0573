//! Nodes that start with a wrong wall clock.

use crate::cluster::Cluster;
pub(crate) use crate::fake_clocks::set_clock_offset;
use crate::fake_clocks::use_fake_clocks;
use crate::support::{Connect, Publish, Will, prop, secs, wait_until};
use crate::{create_offline_session, read_payloads};

pub(crate) const SIX_HOURS: u32 = 6 * 3_600;

/// Starts these nodes with clocks that the test can set.
pub(crate) fn start_with_clocks(mut cluster: Cluster) -> Cluster {
    use_fake_clocks(&mut cluster);
    cluster.start_all()
}

/// A drain leaves one voter. All nodes are killed, and the voter restarts first with its clock a day ahead.
#[test]
fn a_wrong_clock_on_the_only_voter_expires_nothing() {
    let mut cluster = start_with_clocks(Cluster::prepare_with_settings(3, &["store.shards=1"]));
    let keep = Connect::v5("keep").clean(false).expiry(SIX_HOURS);
    create_offline_session(&cluster, 0, &keep, "queued");
    // The node that leads after the cluster has formed remains the voter during the drain.
    let voter = cluster.control_group_leader(0).expect("a leader");
    let others = cluster.other_nodes(voter);
    cluster.ctl(voter, &["cluster", "drain", &format!("n{}", others[0] + 1), "--wait"]);
    (0..3).for_each(|node| cluster.kill(node));
    set_clock_offset(&cluster, voter, 24);
    cluster.start_again(voter);
    others.iter().for_each(|node| cluster.launch(*node));
    cluster.wait_until_serving(others[1]);
    assert!(cluster.connect_client(voter, &keep).resumed());
}

/// 1. One of three nodes is down.
/// 2. Another one is restarted, and its clock is a day ahead or behind.
/// 3. The third one, whose clock is right, is restarted as well.
///
/// A session, its queue and a retained message that expire after six hours must survive. A will with a delay of six
/// hours must not be published.
#[test]
fn a_wrong_clock_on_one_node_expires_nothing() {
    for hours in [24, -24] {
        let mut cluster = start_with_clocks(Cluster::prepare(3));
        let [right, wrong, down] = [0, 1, 2];
        let keep = Connect::v5("keep").clean(false).expiry(SIX_HOURS);
        create_offline_session(&cluster, right, &keep, "queued");
        let watch = Connect::v5("watch").clean(false).expiry(SIX_HOURS);
        create_offline_session(&cluster, right, &watch, "will");
        let will = Will::new("will", "too early").delay(SIX_HOURS);
        Connect::v5("leaves a will").clean(false).expiry(SIX_HOURS).will(will).open(&cluster[right]).fin();
        let mut publisher = Connect::v5("publisher").open(&cluster[right]);
        let expiring_message = |topic| Publish::new(topic, "kept").qos(1).prop(prop::message_expiry(SIX_HOURS));
        publisher.publish_as(expiring_message("queued"));
        publisher.publish_as(expiring_message("retained").retain());
        publisher.disconnect();

        cluster.kill(down);
        wait_until("the node counts as down", secs(20), || {
            cluster.status(right)["nodes"].to_string().contains("false")
        });
        cluster.terminate(wrong);
        set_clock_offset(&cluster, wrong, hours);
        cluster.start_again(wrong);
        cluster.terminate(right);
        cluster.start_again(right);

        for node in [right, wrong] {
            let mut reader = cluster.connect_client(node, &Connect::v5("reader"));
            reader.subscribe("retained", 1);
            assert_eq!(read_payloads(&mut reader, 1), ["kept"], "{hours}");
            reader.disconnect();
        }
        let mut keep = cluster.connect_client(right, &keep);
        assert!(keep.resumed(), "{hours}");
        assert_eq!(read_payloads(&mut keep, 1), ["kept"], "{hours}");
        cluster.connect_client(right, &watch).expect_nothing();
    }
}
