//! A publisher that keeps running through an operation, and an offline subscriber that must lose none of its messages.

use crate::kubelet::{Process, poll_until_some};
use crate::sandbox::Sandbox;
use std::collections::BTreeSet;

const MOSQUITTO_CLIENT_OPTIONS: &str = "-u ann -P secret -q 1 -t load";

pub(crate) struct Load(Process);

impl Load {
    /// Publishes numbers to the nodes in turn, and prints those that a node has acknowledged.
    pub(crate) fn start(shell: &Sandbox, replicas: usize) -> Self {
        shell.run("rm -f stop-load");
        shell.retry_until_success(&format!(
            "mosquitto_sub -h nightjar-0.nightjar-nodes {MOSQUITTO_CLIENT_OPTIONS} -i sink -c -E"
        ));
        let publish =
            format!("mosquitto_pub -d -h nightjar-$((n % {replicas})).nightjar-nodes {MOSQUITTO_CLIENT_OPTIONS} -m $n");
        let step = format!("if timeout 10 {publish} 2>&1 | grep -q 'received PUBACK'; then echo $n; fi; sleep 0.1");
        let load = Self(Process::start(
            shell,
            &format!("for ((n = 0; ; n++)); do [ ! -e stop-load ] || exit 0; {step}; done"),
        ));
        load.wait_for_progress();
        load
    }

    fn wait_for_progress(&self) {
        let count = || self.0.output().lines().count();
        let before = count();
        poll_until_some("messages are acknowledged", || (count() >= before + 3).then_some(()));
    }

    /// Checks that the broker still acknowledges messages, and delivers all that it has acknowledged.
    pub(crate) fn finish(self, shell: &Sandbox) {
        self.stop(shell).expect_delivery(shell);
    }

    /// Stops the publisher, and leaves its messages in the subscriber's queue.
    pub(crate) fn stop(self, shell: &Sandbox) -> AcknowledgedPayloads {
        self.wait_for_progress();
        shell.run("touch stop-load");
        AcknowledgedPayloads(poll_until_some("the publisher stops", || self.0.result()).unwrap())
    }
}

/// The acknowledged payloads, one per line.
pub(crate) struct AcknowledgedPayloads(String);

impl AcknowledgedPayloads {
    pub(crate) fn expect_delivery(&self, shell: &Sandbox) {
        // The session's own subscription delivers the messages, so the filter here matches nothing.
        let subscribe = "mosquitto_sub -h nightjar-0.nightjar-nodes -u ann -P secret -i sink -c -t unused";
        let subscriber = shell.start(&format!("exec stdbuf -oL {subscribe}"));
        subscriber.wait_for_output(&self.0, |received| {
            let received: BTreeSet<_> = received.lines().collect();
            self.0.lines().all(|number| received.contains(number))
        });
        shell.stop(&subscriber);
    }
}
