//! A scripted HTTP endpoint with persistent connections.

use crate::CONDITION_TIMEOUT;
use crate::support::proxy::Proxy;
use crate::support::wait_until;
use serde_json::Value;
use std::collections::HashMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Instant;

/// A pseudo-status that makes the endpoint send no response.
pub(crate) const NO_RESPONSE: u16 = 0;
/// A pseudo-status that makes the endpoint close the connection.
pub(crate) const CLOSE: u16 = 1;

#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) request_target: String,
    /// The headers, keyed by lower-case name.
    pub(crate) headers: HashMap<String, String>,
    pub(crate) body: Vec<u8>,
    pub(crate) received_at: Instant,
    /// The index of the connection on which the request arrived.
    pub(crate) connection_index: usize,
    /// The status of the response.
    pub(crate) response_status: u16,
}

impl Request {
    pub(crate) fn body_text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }

    /// The messages of a request in JSON format.
    pub(crate) fn messages(&self) -> Vec<Value> {
        match serde_json::from_slice(&self.body).unwrap() {
            Value::Array(batch) => batch,
            message => vec![message],
        }
    }

    pub(crate) fn payload_numbers(&self) -> Vec<u64> {
        self.messages().iter().map(|message| message["payload"].as_u64().unwrap()).collect()
    }
}

/// Returns the status, and either additional header lines or a JSON object as the body.
type ResponseScript = Box<dyn FnMut(&Request) -> (u16, String) + Send>;

struct EndpointState {
    script: ResponseScript,
    requests: Vec<Request>,
}

pub(crate) struct Endpoint {
    pub(crate) url: String,
    port: u16,
    state: Arc<Mutex<EndpointState>>,
}

impl Endpoint {
    /// Starts an endpoint that responds with `status`.
    pub(crate) fn start(status: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let state = Arc::new(Mutex::new(EndpointState {
            script: Box::new(move |_| (status, String::new())),
            requests: Vec::new(),
        }));
        let port = listener.local_addr().unwrap().port();
        let endpoint = Self { url: format!("http://127.0.0.1:{port}/hook"), port, state: Arc::clone(&state) };
        thread::spawn(move || {
            for (connection, socket) in listener.incoming().flatten().enumerate() {
                let state = Arc::clone(&state);
                thread::spawn(move || {
                    let mut socket = BufReader::new(socket);
                    while serve_one_request(&mut socket, connection, &state).is_some() {}
                });
            }
        });
        endpoint
    }

    /// Starts a proxy for the endpoint, and returns it with its URL.
    pub(crate) fn behind_proxy(&self) -> (Proxy, String) {
        let proxy = Proxy::to(self.port);
        let url = format!("http://127.0.0.1:{}/hook", proxy.port());
        (proxy, url)
    }

    pub(crate) fn set_response_script(&self, script: impl FnMut(&Request) -> (u16, String) + Send + 'static) {
        self.state.lock().unwrap().script = Box::new(script);
    }

    pub(crate) fn set_response_status(&self, status: u16) {
        self.set_response_script(move |_| (status, String::new()));
    }

    pub(crate) fn requests(&self) -> Vec<Request> {
        self.state.lock().unwrap().requests.clone()
    }

    #[track_caller]
    pub(crate) fn wait_for_requests(&self, count: usize) -> Vec<Request> {
        wait_until("requests arrive", CONDITION_TIMEOUT, || self.state.lock().unwrap().requests.len() >= count);
        self.requests()
    }

    pub(crate) fn accepted_requests(&self) -> Vec<Request> {
        self.requests().into_iter().filter(|request| request.response_status == 200).collect()
    }

    /// The payloads of the accepted messages.
    pub(crate) fn accepted_payload_numbers(&self) -> Vec<u64> {
        self.accepted_requests().iter().flat_map(Request::payload_numbers).collect()
    }
}

fn serve_one_request(socket: &mut BufReader<TcpStream>, connection: usize, state: &Mutex<EndpointState>) -> Option<()> {
    let mut lines = socket.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let request_line = lines.next()?;
    let header = |line: String| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()));
    let headers: HashMap<_, _> = lines.filter_map(header).collect();
    let Some(target) = request_line.strip_prefix("POST ") else {
        return socket.get_mut().write_all(b"HTTP/1.1 405 X\r\nContent-Length: 0\r\n\r\n").ok();
    };
    let target = target.split(' ').next()?.to_owned();
    let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
    socket.read_exact(&mut body).ok()?;
    // Like some real servers, the endpoint repeats the request's credentials in its response.
    let echo = format!("{target} {:?}", headers.get("authorization"));
    let request = Request {
        request_target: target,
        headers,
        body,
        received_at: Instant::now(),
        connection_index: connection,
        response_status: NO_RESPONSE,
    };
    let mut state = state.lock().unwrap();
    let (status, lines) = (state.script)(&request);
    state.requests.push(Request { response_status: status, ..request });
    let (lines, echo) = if lines.starts_with('{') { (String::new(), lines) } else { (lines, echo) };
    let response = format!("HTTP/1.1 {status} X\r\n{lines}Content-Length: {}\r\n\r\n{echo}", echo.len());
    match status {
        NO_RESPONSE => Some(()),
        CLOSE => None,
        _ => socket.get_mut().write_all(response.as_bytes()).ok(),
    }
}
