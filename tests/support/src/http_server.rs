//! An HTTP or HTTPS server on loopback that mocks an authentication service or an identity provider.

use crate::secrets::SignedCertificate;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use std::collections::HashMap;
use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

/// A request that the server received.
#[derive(Clone, Debug)]
pub struct Request {
    /// The request line and the headers.
    pub head: String,
    /// The body.
    pub body: String,
}

#[derive(Default)]
struct ServerState {
    responses: HashMap<String, (u16, String)>,
    requests: Vec<Request>,
}

/// The server. It runs until the test program ends.
pub struct HttpServer {
    /// Scheme, host and port.
    pub origin: String,
    state: Arc<Mutex<ServerState>>,
}

impl HttpServer {
    /// Starts a server that returns 404 for every path. With a certificate it uses TLS.
    pub fn start(certificate: Option<&SignedCertificate>) -> Self {
        let (listener, tls) = (TcpListener::bind("127.0.0.1:0").unwrap(), certificate.map(tls_config));
        let host = if tls.is_some() { "https://localhost" } else { "http://127.0.0.1" };
        let server =
            Self { origin: format!("{host}:{}", listener.local_addr().unwrap().port()), state: Arc::default() };
        let state = Arc::clone(&server.state);
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                match tls.clone() {
                    Some(tls) => serve_request(StreamOwned::new(ServerConnection::new(tls).unwrap(), socket), &state),
                    None => serve_request(socket, &state),
                };
            }
        });
        server
    }

    /// Sets the response for a path.
    pub fn respond(&self, path: &str, status: u16, body: impl ToString) {
        self.state.lock().unwrap().responses.insert(path.to_owned(), (status, body.to_string()));
    }

    /// All requests so far.
    pub fn requests(&self) -> Vec<Request> {
        self.state.lock().unwrap().requests.clone()
    }
}

fn tls_config(signed: &SignedCertificate) -> Arc<ServerConfig> {
    let chain = vec![CertificateDer::from_pem_slice(signed.certificate.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(signed.key.as_bytes()).unwrap();
    let builder = ServerConfig::builder_with_provider(nightjar_crypto::tls_provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    Arc::new(builder.with_single_cert(chain, key).unwrap())
}

fn serve_request(stream: impl Read + Write, state: &Mutex<ServerState>) -> Option<()> {
    let (mut stream, mut head, mut body) = (BufReader::new(stream), String::new(), String::new());
    while !head.ends_with("\r\n\r\n") {
        stream.read_line(&mut head).ok().filter(|bytes| *bytes > 0)?;
    }
    let length = head.to_lowercase().lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    stream.by_ref().take(length.unwrap_or(0)).read_to_string(&mut body).ok()?;
    let mut state = state.lock().unwrap();
    let (status, text) = state.responses.get(head.split(' ').nth(1)?).cloned().unwrap_or((404, String::new()));
    state.requests.push(Request { head, body });
    let response = format!("HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{text}", text.len());
    stream.get_mut().write_all(response.as_bytes()).ok()
}
