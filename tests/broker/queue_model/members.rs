//! Steps in which workers connect, disconnect, and join or leave the group.

use super::Behaviour::*;
use super::harness::{GROUP_FILTER, Harness, rules_file_text};
use super::model::{Guarantee, SIZE_LIMITED_WORKER, SMALL_PACKET_SIZE, SessionKind, WORKER_COUNT, Worker};
use crate::support::{Client, Connect, V5, V311, WAIT_TIMEOUT, prop, wait_until};
use std::net::Shutdown;

/// The in-flight window of a client older than MQTT 5, which `max_inflight` sets.
pub(super) const MQTT_3_WINDOW: usize = 1_000;

impl Harness {
    fn random_window(&mut self, index: usize) -> usize {
        if index != SIZE_LIMITED_WORKER && self.one_in(8) { MQTT_3_WINDOW } else { 1 + self.random.below(8) as usize }
    }

    fn open(&mut self, index: usize, window: usize) -> Client {
        let is_persistent = self.model.workers[index].session == SessionKind::Persistent;
        let version = if window == MQTT_3_WINDOW { V311 } else { V5 };
        let mut connect = Connect::of(version, &format!("w{index}")).clean(!is_persistent).keep_alive(0).manual();
        if version == V5 {
            connect = connect.expiry(if is_persistent { 3_000 } else { 0 }).receive_maximum(window as u16);
        }
        if index == SIZE_LIMITED_WORKER && self.has_behaviour(SizeLimit) {
            connect = connect.prop(prop::maximum_packet_size(SMALL_PACKET_SIZE as u32));
        }
        self.log_event(format_args!("w{index} connects: persistent {is_persistent}, window {window}"));
        connect.open(&self.broker)
    }

    fn set_connection(&mut self, index: usize, client: Client, window: usize) {
        (self.worker_clients[index], self.model.workers[index].receive_maximum) = (Some(client), window);
    }

    pub(super) fn connect_worker(&mut self, index: usize) {
        let window = self.random_window(index);
        self.connect_with_window(index, window);
    }

    /// Resumes a worker's session, or starts a new one.
    pub(super) fn connect_with_window(&mut self, index: usize, window: usize) {
        let is_transient =
            if self.has_behaviour(OnePersistent) { index > 0 } else { self.has_behaviour(Transient) && self.one_in(2) };
        self.connect_with_session_kind(index, window, is_transient);
    }

    /// Like `connect_with_window`, but `is_transient` chooses the kind of a new session.
    pub(super) fn connect_with_session_kind(&mut self, index: usize, window: usize, is_transient: bool) {
        let is_new = self.model.workers[index].session == SessionKind::None;
        if is_new {
            let group_qos = if self.has_behaviour(ExactlyOnce) && !self.one_in(3) { 2 } else { 1 };
            let worker = &mut self.model.workers[index];
            (worker.session, worker.group_qos) =
                (if is_transient { SessionKind::Transient } else { SessionKind::Persistent }, group_qos);
        }
        let mut client = self.open(index, window);
        if is_new {
            client.subscribe(&format!("own/{index}"), 2);
        }
        self.set_connection(index, client, window);
        if is_new && (index == 0 || !self.one_in(5)) {
            self.join_group(index);
        }
        if self.has_behaviour(EarlyAcks) && self.one_in(2) {
            self.acknowledge_one_message(index);
        }
        self.expect_pubrels();
    }

    pub(super) fn join_group(&mut self, index: usize) {
        let (Some(client), worker) = (&mut self.worker_clients[index], &mut self.model.workers[index]) else { return };
        if !std::mem::replace(&mut worker.is_group_member, true) {
            let qos = worker.group_qos;
            client.subscribe(GROUP_FILTER, qos);
            self.log_event(format_args!("w{index} joins at QoS {qos}"));
            // This worker may be the only member, and its packet size limit may exclude queued jobs.
            self.model.mark_droppable_jobs();
        }
    }

    pub(super) fn leave_group(&mut self, index: usize) {
        let Some(client) = &mut self.worker_clients[index] else { return };
        client.unsubscribe(GROUP_FILTER);
        self.log_event(format_args!("w{index} unsubscribes"));
        self.model.workers[index].is_group_member = false;
        self.relax_checks_after_member_change();
    }

    /// Relaxes the order and loss checks, because any existing job may have been assigned to another member.
    fn relax_checks_after_member_change(&mut self) {
        self.model.workers.iter_mut().for_each(|worker| worker.unordered_up_to = self.model.last_message_number);
        self.model.mark_droppable_jobs();
    }

    /// Reads a worker's connection until it closes, so that the model sees everything that the broker sent.
    fn read_to_end(&mut self, index: usize) {
        let Some(mut client) = self.worker_clients[index].take() else { return };
        client.expect_closed().iter().for_each(|packet| self.handle_packet(index, packet));
        self.model.workers[index].record_disconnect();
        self.model.allow_reordering_for_others(index, self.model.last_message_number);
    }

    /// Closes a worker's connection. With `expiry`, it sends a DISCONNECT that sets the session expiry. Otherwise it
    /// randomly sends a plain DISCONNECT or none.
    pub(super) fn close(&mut self, index: usize, expiry: Option<u8>) {
        self.sync_with_broker(index);
        let sends_disconnect = expiry.is_some() || self.one_in(2);
        let Some(client) = &mut self.worker_clients[index] else { return };
        match expiry {
            Some(seconds) => client.send(&[0xe0, 7, 0, 5, prop::SESSION_EXPIRY, 0, 0, 0, seconds]),
            None if sends_disconnect => client.send(&[0xe0, 0]),
            None => client.stream().socket().shutdown(Shutdown::Write).unwrap(),
        }
        self.log_event(format_args!("w{index} closes: DISCONNECT {sends_disconnect}, expiry {expiry:?}"));
        self.read_to_end(index);
    }

    /// Closes the connection of a persistent session, or replaces it by a takeover.
    pub(super) fn disconnect_or_take_over(&mut self, index: usize) {
        if self.one_in(2) {
            return self.close(index, None);
        }
        let window = self.random_window(index);
        self.take_over_session(index, window);
        self.expect_pubrels();
    }

    pub(super) fn take_over_session(&mut self, index: usize, window: usize) {
        self.sync_with_broker(index);
        let client = self.open(index, window);
        self.read_to_end(index);
        self.set_connection(index, client, window);
    }

    /// Reconnects a persistent session immediately. Packets in transit are lost in both directions.
    pub(super) fn reconnect_abruptly(&mut self, index: usize) {
        let mut old = self.worker_clients[index].take();
        if self.one_in(2) {
            old.take().into_iter().for_each(Client::rst);
        }
        self.model.workers[index].record_disconnect();
        let window = self.random_window(index);
        let client = self.open(index, window);
        self.set_connection(index, client, window);
    }

    /// Ends a worker's session in a randomly chosen way.
    pub(super) fn end_session(&mut self, index: usize) {
        let Worker { session, receive_maximum: window, is_group_member: is_member, group_qos, ref in_flight, .. } =
            self.model.workers[index];
        let may_set_expiry = session == SessionKind::Persistent && (1..MQTT_3_WINDOW).contains(&window);
        // Skip a session that has left the group but may hold jobs, because only the broker's periodic sweep would
        // recover them, seconds later.
        if session == SessionKind::Persistent && !is_member && (!in_flight.is_empty() || window == 0) {
            return;
        }
        self.sync_with_broker(index);
        match self.random.below(4) {
            0 if may_set_expiry && self.has_behaviour(Expiry) && self.one_in(2) => {
                let expired = |harness: &Self| harness.broker.log().matches("session expired").count();
                let before = expired(self);
                self.close(index, Some(1));
                wait_until("the session has expired", WAIT_TIMEOUT, || expired(self) > before);
            }
            0 | 1 if may_set_expiry => self.close(index, Some(0)),
            // Reset only at QoS 1. Unread QoS 2 jobs would be lost with the session.
            2 if group_qos == 1 => self.worker_clients[index].take().into_iter().for_each(Client::rst),
            3 => self.close(index, None),
            _ => {}
        }
        // A clean start ends the session if it still exists.
        Connect::v5(&format!("w{index}")).open(&self.broker).disconnect();
        self.read_to_end(index);
        self.log_event(format_args!("w{index} has ended"));
        self.model.workers[index] = Worker::default();
        self.relax_checks_after_member_change();
    }

    pub(super) fn crash_broker(&mut self) {
        // Before the crash, make sure that the model knows every in-flight message and that the state is on disk.
        (0..WORKER_COUNT).for_each(|index| self.sync_with_broker(index));
        self.expect_progress();
        self.publisher.retain("synced", "yes", 1);
        self.log_event(format_args!("crash"));
        self.broker.kill();
        for index in 0..WORKER_COUNT {
            self.read_to_end(index);
            if self.model.workers[index].session == SessionKind::Transient {
                self.model.workers[index] = Worker::default();
            }
        }
        self.model.jobs.values_mut().for_each(|job| job.may_be_dropped |= !job.is_durable);
        self.relax_checks_after_member_change();
        self.broker.start_again();
        self.publisher = self.broker.v5("p");
    }

    pub(super) fn randomize_access_rules(&mut self) {
        let is_denied = [self.one_in(2), self.one_in(2)];
        self.set_access_rules(is_denied);
    }

    pub(super) fn set_access_rules(&mut self, is_denied: [bool; 2]) {
        self.broker.write("rules", &rules_file_text(is_denied));
        self.broker.reload();
        self.log_event(format_args!("denied: {is_denied:?}"));
        (self.model.is_worker_denied, self.model.last_job_before_access_change) =
            (is_denied, self.model.last_message_number);
        self.relax_checks_after_member_change();
    }

    /// Subscribes to retained messages. The QoS 0 messages must arrive even if the worker's window is full.
    pub(super) fn fetch_retained(&mut self, index: usize) {
        let (Some(client), worker) = (&mut self.worker_clients[index], &mut self.model.workers[index]) else { return };
        if std::mem::replace(&mut worker.has_retained_subscription, true) {
            return;
        }
        client.subscribe("kept/#", 1);
        self.log_event(format_args!("w{index} fetches retained messages"));
        self.expect_without_acks(index, Guarantee::RetainedBypassesWindow, &["kept c", "kept e"]);
    }
}
