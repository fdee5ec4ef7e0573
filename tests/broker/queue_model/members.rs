//! The ways in which workers come and go.

use super::Habit::*;
use super::judge::{Rule, SMALL, SMALL_WORKER, Session, WORKERS, Worker};
use super::world::{GROUP, World, rules};
use crate::support::{Client, Connect, V5, V311, WAIT_TIMEOUT, prop, wait_until};
use std::net::Shutdown;

/// The window of a client before MQTT 5: `session.max_inflight`.
pub(super) const WIDE: usize = 1_000;

impl World {
    fn any_window(&mut self, at: usize) -> usize {
        if at != SMALL_WORKER && self.one_in(8) { WIDE } else { 1 + self.random.below(8) as usize }
    }

    fn open(&mut self, at: usize, window: usize) -> Client {
        let is_persistent = self.judge.workers[at].session == Session::Persistent;
        let version = if window == WIDE { V311 } else { V5 };
        let mut connect = Connect::of(version, &format!("w{at}")).clean(!is_persistent).keep_alive(0).manual();
        if version == V5 {
            connect = connect.expiry(if is_persistent { 3_000 } else { 0 }).receive_maximum(window as u16);
        }
        if at == SMALL_WORKER && self.has(Sizes) {
            connect = connect.prop(prop::maximum_packet_size(SMALL as u32));
        }
        self.tell(format_args!("w{at} connects: persistent {is_persistent}, window {window}"));
        connect.open(&self.broker)
    }

    fn use_connection(&mut self, at: usize, client: Client, window: usize) {
        (self.clients[at], self.judge.workers[at].window) = (Some(client), window);
    }

    pub(super) fn connect(&mut self, at: usize) {
        let window = self.any_window(at);
        self.connect_with(at, window);
    }

    /// Resumes a worker's session, or begins one.
    pub(super) fn connect_with(&mut self, at: usize, window: usize) {
        let is_transient = if self.has(OnePersistent) { at > 0 } else { self.has(Transient) && self.one_in(2) };
        self.connect_as(at, window, is_transient);
    }

    /// The same; a session that begins `is_transient` or not.
    pub(super) fn connect_as(&mut self, at: usize, window: usize, is_transient: bool) {
        let is_new = self.judge.workers[at].session == Session::None;
        if is_new {
            let group_qos = if self.has(ExactlyOnce) && !self.one_in(3) { 2 } else { 1 };
            let worker = &mut self.judge.workers[at];
            (worker.session, worker.group_qos) =
                (if is_transient { Session::Transient } else { Session::Persistent }, group_qos);
        }
        let mut client = self.open(at, window);
        if is_new {
            client.subscribe(&format!("own/{at}"), 2);
        }
        self.use_connection(at, client, window);
        if is_new && (at == 0 || !self.one_in(5)) {
            self.join(at);
        }
        if self.has(EarlyAnswers) && self.one_in(2) {
            self.answer_one(at);
        }
        self.expect_releases();
    }

    pub(super) fn join(&mut self, at: usize) {
        let (Some(client), worker) = (&mut self.clients[at], &mut self.judge.workers[at]) else { return };
        if !std::mem::replace(&mut worker.is_member, true) {
            let qos = worker.group_qos;
            client.subscribe(GROUP, qos);
            self.tell(format_args!("w{at} joins at QoS {qos}"));
            // It may be the only member, and too small for what waits.
            self.judge.excuse();
        }
    }

    pub(super) fn unsubscribe(&mut self, at: usize) {
        let Some(client) = &mut self.clients[at] else { return };
        client.unsubscribe(GROUP);
        self.tell(format_args!("w{at} unsubscribes"));
        self.judge.workers[at].is_member = false;
        self.members_changed();
    }

    /// Any job so far may have been meant for another member than the one that gets it.
    fn members_changed(&mut self) {
        self.judge.workers.iter_mut().for_each(|worker| worker.unordered = self.judge.last);
        self.judge.excuse();
    }

    /// Reads a worker's connection to its end, so that the model knows all that was sent.
    fn read_to_end(&mut self, at: usize) {
        let Some(mut client) = self.clients[at].take() else { return };
        client.expect_closed().iter().for_each(|packet| self.handle(at, packet));
        self.judge.workers[at].disconnected();
        self.judge.unsettle_others(at, self.judge.last);
    }

    /// Ends a connection with DISCONNECT, which may set the session's `expiry`, or without.
    pub(super) fn close(&mut self, at: usize, expiry: Option<u8>) {
        self.confirm(at);
        let says_so = expiry.is_some() || self.one_in(2);
        let Some(client) = &mut self.clients[at] else { return };
        match expiry {
            Some(seconds) => client.send(&[0xe0, 7, 0, 5, prop::SESSION_EXPIRY, 0, 0, 0, seconds]),
            None if says_so => client.send(&[0xe0, 0]),
            None => client.stream().socket().shutdown(Shutdown::Write).unwrap(),
        }
        self.tell(format_args!("w{at} closes: DISCONNECT {says_so}, expiry {expiry:?}"));
        self.read_to_end(at);
    }

    /// The connection of a persistent session ends, or another one takes it over.
    pub(super) fn leave(&mut self, at: usize) {
        if self.one_in(2) {
            return self.close(at, None);
        }
        let window = self.any_window(at);
        self.take_over(at, window);
        self.expect_releases();
    }

    pub(super) fn take_over(&mut self, at: usize, window: usize) {
        self.confirm(at);
        let client = self.open(at, window);
        self.read_to_end(at);
        self.use_connection(at, client, window);
    }

    /// A persistent session connects again at once. Whatever is on its way is lost, in both directions.
    pub(super) fn flap(&mut self, at: usize) {
        let mut old = self.clients[at].take();
        if self.one_in(2) {
            old.take().into_iter().for_each(Client::rst);
        }
        self.judge.workers[at].disconnected();
        let window = self.any_window(at);
        let client = self.open(at, window);
        self.use_connection(at, client, window);
    }

    /// A session ends, with all that it has.
    pub(super) fn end(&mut self, at: usize) {
        let Worker { session, window, is_member, group_qos, ref in_hand, .. } = self.judge.workers[at];
        let may_set_expiry = session == Session::Persistent && (1..WIDE).contains(&window);
        // Of a session that is no member any more, only a sweep finds the jobs, seconds later.
        if session == Session::Persistent && !is_member && (!in_hand.is_empty() || window == 0) {
            return;
        }
        self.confirm(at);
        match self.random.below(4) {
            0 if may_set_expiry && self.has(Expiry) && self.one_in(2) => {
                let expired = |world: &Self| world.broker.log().matches("session expired").count();
                let before = expired(self);
                self.close(at, Some(1));
                wait_until("the session has expired", WAIT_TIMEOUT, || expired(self) > before);
            }
            0 | 1 if may_set_expiry => self.close(at, Some(0)),
            // At QoS 2 it would take along what it has not read.
            2 if group_qos == 1 => self.clients[at].take().into_iter().for_each(Client::rst),
            3 => self.close(at, None),
            _ => {}
        }
        // If it is still there, this ends it.
        Connect::v5(&format!("w{at}")).open(&self.broker).disconnect();
        self.read_to_end(at);
        self.tell(format_args!("w{at} has ended"));
        self.judge.workers[at] = Worker::default();
        self.members_changed();
    }

    pub(super) fn crash(&mut self) {
        // The model knows who holds what, and all of it is on the disk.
        (0..WORKERS).for_each(|at| self.confirm(at));
        self.expect_progress();
        self.publisher.retain("synced", "yes", 1);
        self.tell(format_args!("crash"));
        self.broker.kill();
        for at in 0..WORKERS {
            self.read_to_end(at);
            if self.judge.workers[at].session == Session::Transient {
                self.judge.workers[at] = Worker::default();
            }
        }
        self.judge.jobs.values_mut().for_each(|job| job.is_excused |= !job.is_durable);
        self.members_changed();
        self.broker.start_again();
        self.publisher = self.broker.v5("p");
    }

    pub(super) fn change_rights(&mut self) {
        let is_denied = [self.one_in(2), self.one_in(2)];
        self.set_rights(is_denied);
    }

    pub(super) fn set_rights(&mut self, is_denied: [bool; 2]) {
        self.broker.write("rules", &rules(is_denied));
        self.broker.reload();
        self.tell(format_args!("denied: {is_denied:?}"));
        (self.judge.is_denied, self.judge.rights_since) = (is_denied, self.judge.last);
        self.members_changed();
    }

    /// Subscribes to retained messages, of which those of QoS 0 come whatever the worker has in its hands.
    pub(super) fn fetch_retained(&mut self, at: usize) {
        let (Some(client), worker) = (&mut self.clients[at], &mut self.judge.workers[at]) else { return };
        if std::mem::replace(&mut worker.has_retained, true) {
            return;
        }
        client.subscribe("kept/#", 1);
        self.tell(format_args!("w{at} fetches retained messages"));
        self.expect_at_once(at, Rule::Retained, &["kept c", "kept e"]);
    }
}
