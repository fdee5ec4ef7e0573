//! Tests the path from a socket to MQTT bytes over loopback. Each client blocks on its own thread.
#![allow(clippy::unwrap_used)]

mod authorities;

use super::*;
use crate::dev_certificates::{Authority, Signed};
use nightjar_platform::clock::Clock;
use nightjar_platform::task;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use tungstenite::{Message, WebSocket as Client};

const MAX_FRAME_BYTES: usize = 1 << 20;

fn plain_listener_options() -> Options {
    Options {
        mqtt: true,
        websocket: Some(WebSocket::default()),
        max_first_frame: MAX_FRAME_BYTES,
        ..Options::default()
    }
}

/// Accepts the connection of `client`. Returns the result and the client's thread.
async fn accept_from<T: Send + 'static>(
    options: &Options,
    client: impl FnOnce(TcpStream) -> T + Send + 'static,
) -> (Result<Accepted, AcceptError>, std::thread::JoinHandle<T>) {
    let bound = Bound::tcp(([127, 0, 0, 1], 0).into()).unwrap();
    bound.listen(16).unwrap();
    let Bound::Tcp(socket) = &bound else { unreachable!("bound to TCP") };
    let address: SocketAddr = socket.local_addr().unwrap();
    let thread = task::thread("client", move || {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        client(stream)
    })
    .unwrap();
    let fresh = bound.start().unwrap().accept().await.unwrap();
    (accept_within(fresh, options, &|_| true, None).await, thread)
}

/// Reads until there are `count` bytes.
async fn read_exact_bytes(socket: &Socket, count: usize) -> io::Result<Vec<u8>> {
    let mut all = Vec::new();
    let mut buffer = vec![0; 64 * 1024];
    while all.len() < count {
        socket.readable().await?;
        match socket.try_read(&mut buffer) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(some) => all.extend_from_slice(&buffer[..some]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(all)
}

async fn write_all_bytes(socket: &Socket, mut bytes: &[u8]) {
    while !bytes.is_empty() || socket.holds_back() {
        socket.writable().await.unwrap();
        match if bytes.is_empty() { socket.try_flush().map(|()| 0) } else { socket.try_write(bytes) } {
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => panic!("{error}"),
        }
    }
}

const CONNECT: &[u8] = b"\x10\x0e\x00\x04MQTT\x04\x02\x00\x3c\x00\x02t1";

#[tokio::test]
async fn closing_an_acceptor_returns_its_pending_connections() {
    let bound = Bound::tcp(([127, 0, 0, 1], 0).into()).unwrap();
    bound.listen(16).unwrap();
    let address = bound.address().unwrap();
    let acceptor = bound.start().unwrap();
    let _waiting = [(); 3].map(|()| TcpStream::connect(address).unwrap());
    assert_eq!(acceptor.close().len(), 3);
}

#[tokio::test]
async fn plain_mqtt_passes_unchanged() {
    let (accepted, thread) =
        accept_from(&plain_listener_options(), |mut stream| stream.write_all(CONNECT).unwrap()).await;
    let accepted = accepted.unwrap();
    assert_eq!(accepted.kind, TransportKind::Tcp);
    assert_eq!(read_exact_bytes(&accepted.socket, CONNECT.len()).await.unwrap(), CONNECT);
    thread.join().unwrap();
}

/// Builds a masked WebSocket frame, as a client sends it. `first` is the byte with the FIN bit and the opcode.
fn masked_frame(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![first];
    match payload.len() {
        short @ 0..126 => frame.push(0x80 | u8::try_from(short).unwrap()),
        long => {
            frame.push(0x80 | 126);
            frame.extend(u16::try_from(long).unwrap().to_be_bytes());
        }
    }
    frame.extend([1, 2, 3, 4]);
    frame.extend(payload.iter().zip([1, 2, 3, 4].into_iter().cycle()).map(|(byte, mask)| byte ^ mask));
    frame
}

fn upgrade_to_websocket(stream: &mut TcpStream) {
    let request = "GET /mqtt HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\
        Sec-WebSocket-Protocol: mqtt\r\n\r\n";
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        answer.push(byte[0]);
    }
    assert!(answer.starts_with(b"HTTP/1.1 101 "), "{}", String::from_utf8_lossy(&answer));
}

#[tokio::test]
async fn f57_f58_packet_boundaries_are_independent_of_frames() {
    let (accepted, thread) = accept_from(&plain_listener_options(), |mut stream| {
        upgrade_to_websocket(&mut stream);
        let mut bytes = Vec::new();
        // The first byte in its own frame, an empty frame, and the rest byte by byte.
        bytes.extend(masked_frame(0x82, &CONNECT[..1]));
        bytes.extend(masked_frame(0x82, &[]));
        CONNECT[1..].iter().for_each(|byte| bytes.extend(masked_frame(0x82, &[*byte])));
        // A fragmented message with a ping, an unsolicited pong and an empty fragment in between.
        bytes.extend(masked_frame(0x02, &[0x30, 5]));
        bytes.extend(masked_frame(0x89, &[7; 125]));
        bytes.extend(masked_frame(0x8a, b"unasked"));
        bytes.extend(masked_frame(0x00, &[]));
        bytes.extend(masked_frame(0x80, b"\0\x01axx"));
        // One frame with a whole packet and part of a second, and the remaining bytes in the next frame.
        bytes.extend(masked_frame(0x82, b"\xc0\0\x30\x05\0"));
        bytes.extend(masked_frame(0x82, b"\x01axx\xc0\0"));
        for byte in bytes {
            stream.write_all(&[byte]).unwrap();
        }
        let mut pong = [0; 127];
        stream.read_exact(&mut pong).unwrap();
        assert_eq!((&pong[..2], &pong[2..]), (&[0x8a, 125][..], &[7; 125][..]));
        let mut answer = [0; 4];
        stream.read_exact(&mut answer).unwrap();
        assert_eq!(answer, [0x82, 2, 0xd0, 0]);
    })
    .await;
    let accepted = accepted.unwrap();
    assert_eq!(accepted.kind, TransportKind::WebSocket);
    let expected = [CONNECT, b"\x30\x05\0\x01axx", b"\xc0\0\x30\x05\0", b"\x01axx\xc0\0"].concat();
    assert_eq!(read_exact_bytes(&accepted.socket, expected.len()).await.unwrap(), expected);
    write_all_bytes(&accepted.socket, &[0xd0, 0]).await;
    thread.join().unwrap();
}

#[tokio::test]
async fn invalid_or_text_frames_close_the_connection() {
    let unmasked = vec![0x82, 2, 0xc0, 0];
    let huge = [&[0x82, 0xff][..], &[0x7f; 8], &[1, 2, 3, 4]].concat();
    let over_budget = [&[0x82, 0xff][..], &(MAX_FRAME_BYTES as u64 + 1).to_be_bytes(), &[1, 2, 3, 4]].concat();
    for (bytes, code) in [
        (masked_frame(0x81, b"text"), 1003_u16),
        (unmasked, 1002),
        (huge, 1009),
        (over_budget, 1009),
        (masked_frame(0x89, &[0; 126]), 1002),
        (masked_frame(0x09, b"fragmented ping"), 1002),
        (masked_frame(0xc2, b"reserved bit"), 1002),
        (masked_frame(0x83, b"reserved opcode"), 1002),
        (masked_frame(0x80, b"continues nothing"), 1002),
    ] {
        let texts = bytes.clone();
        let (accepted, thread) = accept_from(&plain_listener_options(), move |mut stream| {
            upgrade_to_websocket(&mut stream);
            stream.write_all(&bytes).unwrap();
            let mut close = [0; 4];
            stream.read_exact(&mut close).unwrap();
            (close[0], u16::from_be_bytes([close[2], close[3]]))
        })
        .await;
        let accepted = accepted.unwrap();
        assert!(read_exact_bytes(&accepted.socket, 1).await.is_err(), "{texts:?}");
        assert_eq!(thread.join().unwrap(), (0x88, code), "{texts:?}");
    }
}

#[tokio::test]
async fn a_close_frame_is_answered() {
    let (accepted, thread) = accept_from(&plain_listener_options(), |mut stream| {
        upgrade_to_websocket(&mut stream);
        stream.write_all(&masked_frame(0x88, &1000_u16.to_be_bytes())).unwrap();
        let mut close = [0; 4];
        stream.read_exact(&mut close).unwrap();
        close
    })
    .await;
    let error = read_exact_bytes(&accepted.unwrap().socket, 1).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    assert_eq!(thread.join().unwrap(), [0x88, 2, 3, 232]);
}

#[tokio::test]
async fn a_flood_of_pings_uses_limited_memory() {
    let (accepted, thread) = accept_from(&plain_listener_options(), |mut stream| {
        upgrade_to_websocket(&mut stream);
        let ping = masked_frame(0x89, &[0; 125]);
        let pings = ping.repeat(1000);
        stream.set_write_timeout(Some(Duration::from_millis(500))).unwrap();
        // Send pings without reading, until the server closes the connection.
        for _ in 0..200 {
            if stream.write_all(&pings).is_err() {
                break;
            }
        }
        let _ = stream.shutdown(std::net::Shutdown::Both);
    })
    .await;
    let accepted = accepted.unwrap();
    let _ = read_exact_bytes(&accepted.socket, 1).await;
    thread.join().unwrap();
}

/// The files of a TLS listener.
struct TlsFiles {
    folder: tempfile::TempDir,
    authority: Authority,
}

impl TlsFiles {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::new("test", Clock::machine().now()).unwrap();
        let files = Self { folder, authority };
        files.write("ca.crt", &files.authority.certificate());
        files.write_certificate_and_key("server", &files.authority.server(&["localhost".into()]).unwrap());
        files
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.folder.path().join(name), text).unwrap();
    }

    fn write_certificate_and_key(&self, name: &str, signed: &Signed) {
        self.write(&format!("{name}.crt"), &signed.certificate);
        self.write(&format!("{name}.key"), &signed.key);
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.folder.path().join(name)
    }

    fn settings(&self) -> TlsSettings {
        TlsSettings { pairs: vec![(self.path("server.crt"), self.path("server.key"))], ..TlsSettings::default() }
    }

    fn options(&self, settings: TlsSettings) -> Options {
        Options { tls: Some(Tls::new(settings).unwrap()), ..plain_listener_options() }
    }

    fn client(
        &self,
        host: &'static str,
        certificate: Option<&Signed>,
    ) -> impl FnOnce(TcpStream) -> Stream + Send + 'static {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.authority.certificate().as_bytes()).unwrap()).unwrap();
        let provider = nightjar_crypto::tls_provider();
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = match certificate {
            Some(certificate) => {
                let chain = vec![CertificateDer::from_pem_slice(certificate.certificate.as_bytes()).unwrap()];
                builder
                    .with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(certificate.key.as_bytes()).unwrap())
                    .unwrap()
            }
            None => builder.with_no_client_auth(),
        };
        move |stream| {
            let name = ServerName::try_from(host).unwrap();
            StreamOwned::new(ClientConnection::new(Arc::new(config), name).unwrap(), stream)
        }
    }
}

type Stream = StreamOwned<ClientConnection, TcpStream>;

#[tokio::test]
async fn large_transfers_work_through_tls_and_websocket() {
    let files = TlsFiles::new();
    let options = files.options(files.settings());
    // The data is a single MQTT packet: five bytes of fixed header, and the body.
    let body = 3 * MAX_FRAME_BYTES - 5;
    let length = [0, 7, 14, 21].map(|shift| u8::try_from(body >> shift & 0x7f).unwrap());
    let mut bulk = vec![0x30, length[0] | 0x80, length[1] | 0x80, length[2] | 0x80, length[3]];
    bulk.extend((0..body).map(|at| u8::try_from(at % 251).unwrap()));
    for web in [false, true] {
        let (connect, sent) = (files.client("localhost", None), bulk.clone());
        let (accepted, thread) = accept_from(&options, move |stream| {
            let mut stream = connect(stream);
            if web {
                let (mut client, _) = tungstenite::client("ws://localhost/", stream).unwrap();
                client.send(Message::Binary(CONNECT.to_vec().into())).unwrap();
                for part in sent.chunks(MAX_FRAME_BYTES / 2) {
                    client.send(Message::Binary(part.to_vec().into())).unwrap();
                }
                let mut got = Vec::new();
                while got.len() < sent.len() {
                    got.extend_from_slice(&read_binary_message(&mut client));
                }
                got
            } else {
                stream.write_all(CONNECT).unwrap();
                stream.write_all(&sent).unwrap();
                let mut got = vec![0; sent.len()];
                stream.read_exact(&mut got).unwrap();
                got
            }
        })
        .await;
        let accepted = accepted.unwrap();
        assert_eq!(accepted.kind, if web { TransportKind::SecureWebSocket } else { TransportKind::Tls });
        assert_eq!(accepted.tls.as_ref().map(|tls| tls.version), Some("1.3"));
        let got = read_exact_bytes(&accepted.socket, CONNECT.len() + bulk.len()).await.unwrap();
        assert!(got.starts_with(CONNECT) && got[CONNECT.len()..] == bulk);
        write_all_bytes(&accepted.socket, &bulk).await;
        assert!(thread.join().unwrap() == bulk);
    }
}

fn read_binary_message(client: &mut Client<Stream>) -> Vec<u8> {
    match client.read().unwrap() {
        Message::Binary(payload) => payload.to_vec(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn client_certificates_name_their_user_until_revoked() {
    let files = TlsFiles::new();
    let good = files.authority.client("dev-1", &["dev1.example.org".into()]).unwrap();
    let bad = files.authority.client("dev-2", &[]).unwrap();
    files.write(
        "crl.pem",
        &files.authority.revoke(None, &files.authority.client("other", &[]).unwrap().certificate, "").unwrap(),
    );
    let settings = TlsSettings {
        client_ca: Some(files.path("ca.crt")),
        client_required: true,
        crl: Some(files.path("crl.pem")),
        user: CertificateUser::CommonName,
        ..files.settings()
    };
    let options = files.options(settings.clone());
    let talk = |connect: Box<dyn FnOnce(TcpStream) -> Stream + Send>| {
        move |stream: TcpStream| {
            let mut stream = connect(stream);
            let _ = stream.write_all(CONNECT);
            // Wait until the server closes the connection or sends a TLS alert.
            let _ = stream.read(&mut [0]);
        }
    };
    let mut identity = None;
    for (certificate, user) in [(Some(&good), Some("dev-1")), (Some(&bad), Some("dev-2")), (None, None)] {
        let connect = files.client("localhost", certificate);
        let (accepted, thread) = accept_from(&options, talk(Box::new(connect))).await;
        let found = accepted.ok().and_then(|accepted| accepted.tls);
        assert_eq!(found.as_ref().and_then(|tls| tls.certificate_user.as_deref()), user);
        identity = found.and_then(|tls| tls.certificate).or(identity);
        thread.join().unwrap();
    }
    let (tls, bad_id) = (options.tls.as_ref().unwrap(), identity.unwrap());
    assert!(tls.still_accepts(&bad_id) && tls.load_if_changed().unwrap().is_none());
    files.write("crl.pem", &files.authority.revoke(None, &bad.certificate, "").unwrap());
    let renewal = tls.load_if_changed().unwrap().unwrap();
    assert!(tls.still_accepts(&bad_id), "the CRL is not in effect yet");
    renewal.commit();
    assert!(!tls.still_accepts(&bad_id));
    let (accepted, thread) = accept_from(&options, talk(Box::new(files.client("localhost", Some(&bad))))).await;
    assert!(matches!(accepted.err(), Some(AcceptError::Certificate { name, .. }) if name == "dev-2"));
    thread.join().unwrap();

    files.write(
        "crl.pem",
        &files.authority.revoke(None, &files.authority.client("other", &[]).unwrap().certificate, "").unwrap(),
    );
    let first_authority = fs::read_to_string(files.path("ca.crt")).unwrap();
    let other = Authority::new("another", Clock::machine().now()).unwrap().certificate();
    for (authorities, is_accepted) in
        [(first_authority.clone() + &other, true), (other, false), (first_authority, true)]
    {
        files.write("ca.crt", &authorities);
        tls.load_if_changed().unwrap().unwrap().commit();
        assert_eq!(tls.still_accepts(&bad_id), is_accepted);
    }

    let by_name = TlsSettings { user: CertificateUser::AlternativeName, ..settings };
    let connect = files.client("localhost", Some(&good));
    let (accepted, thread) = accept_from(&files.options(by_name), talk(Box::new(connect))).await;
    let found = accepted.unwrap().tls.and_then(|tls| tls.certificate_user);
    assert_eq!(found.as_deref(), Some("dev1.example.org"));
    thread.join().unwrap();
}

#[tokio::test]
async fn each_host_has_its_certificate_and_files_are_reloaded() {
    let files = TlsFiles::new();
    files.write_certificate_and_key("other", &files.authority.server(&["*.example.org".into()]).unwrap());
    let mut settings = files.settings();
    settings.pairs.push((files.path("other.crt"), files.path("other.key")));
    let options = files.options(settings);
    let served = async |host: &'static str, options: &Options, files: &TlsFiles| {
        let connect = files.client(host, None);
        let (accepted, thread) = accept_from(options, move |stream| {
            let mut stream = connect(stream);
            stream.write_all(CONNECT).is_ok()
        })
        .await;
        (accepted.is_ok(), thread.join().unwrap())
    };
    assert_eq!(served("localhost", &options, &files).await, (true, true));
    assert_eq!(served("a.example.org", &options, &files).await, (true, true));
    assert!(!served("b.a.example.org", &options, &files).await.1, "a wildcard matches one label");

    let tls = options.tls.as_ref().unwrap();
    files.write_certificate_and_key("server", &files.authority.server(&["renamed".into()]).unwrap());
    tls.load_if_changed().unwrap().unwrap().commit();
    assert_eq!(served("renamed", &options, &files).await, (true, true));
    files.write("server.key", "no key");
    let problem = tls.load_if_changed().err().unwrap();
    assert!(problem.key == "key" && problem.text.contains("server.key"), "{problem:?}");
    assert_eq!(served("renamed", &options, &files).await, (true, true), "the old files stay in use");
}

#[tokio::test]
async fn connecting_with_the_wrong_protocol_gives_a_clear_error() {
    let files = TlsFiles::new();
    let tls = files.options(files.settings());
    let no_web = Options { websocket: None, ..plain_listener_options() };
    let only_web = Options { mqtt: false, ..plain_listener_options() };
    let http: &[u8] = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";
    for (options, bytes, answer, why) in [
        (&tls, http, "400", "no TLS on a listener"),
        (&tls, CONNECT, "", "no TLS on a listener"),
        (&no_web, http, "400", "WebSocket is disabled"),
        (&no_web, b"\x16\x03\x01\x02\x00\x01", "", "TLS on a listener without TLS"),
        (&only_web, CONNECT, "", "only accepts WebSocket"),
        (&only_web, http, "400", "not a WebSocket upgrade"),
        (&no_web, b"\xc0\0", "", "not CONNECT"),
    ] {
        let sent = bytes.to_vec();
        let (accepted, thread) = accept_from(options, move |mut stream| {
            stream.write_all(&sent).unwrap();
            let mut got = Vec::new();
            let _ = stream.read_to_end(&mut got);
            String::from_utf8_lossy(&got).into_owned()
        })
        .await;
        let error = accepted.err().unwrap().to_string();
        assert!(error.contains(why), "{error}");
        let got = thread.join().unwrap();
        assert!(got.contains(answer), "{got}");
    }
}

#[tokio::test]
async fn only_trusted_proxies_may_report_addresses() {
    let trusting =
        |net: &str| Options { proxy_protocol: true, trusted: vec![net.parse().unwrap()], ..plain_listener_options() };
    let line = b"PROXY TCP4 10.9.8.7 10.0.0.2 4660 1883\r\n";
    let sent = [&line[..], CONNECT].concat();
    let copy = sent.clone();
    let (accepted, thread) =
        accept_from(&trusting("127.0.0.0/8"), move |mut stream| stream.write_all(&copy).unwrap()).await;
    let accepted = accepted.unwrap();
    assert_eq!(accepted.remote, ClientAddress::Ip("10.9.8.7:4660".parse().unwrap()));
    assert_eq!(read_exact_bytes(&accepted.socket, CONNECT.len()).await.unwrap(), CONNECT);
    thread.join().unwrap();

    let (accepted, thread) =
        accept_from(&trusting("10.0.0.0/8"), move |mut stream| stream.write_all(&sent).unwrap()).await;
    assert!(matches!(accepted.err(), Some(AcceptError::Untrusted)));
    thread.join().unwrap();

    let (accepted, thread) =
        accept_from(&trusting("127.0.0.0/8"), |mut stream| stream.write_all(CONNECT).unwrap()).await;
    assert!(matches!(accepted.err(), Some(AcceptError::Proxy(_))), "the header is required");
    thread.join().unwrap();

    // A load balancer's health check ends in an error that is not logged.
    let (accepted, thread) =
        accept_from(&trusting("127.0.0.0/8"), |mut stream| stream.write_all(b"PROXY UNKNOWN\r\n").unwrap()).await;
    assert!(accepted.err().unwrap().is_quiet());
    thread.join().unwrap();
}

#[test]
fn an_idle_websocket_uses_little_memory() {
    // The size includes tokio's runtime handle, which has 16 bytes because there are two kinds of runtime.
    assert!(size_of::<Socket>() <= 48, "{}", size_of::<Socket>());
    assert!(layers::idle_websocket_size() <= 1024, "{}", layers::idle_websocket_size());
}

#[tokio::test]
async fn a_proxied_common_name_is_available_without_becoming_the_user_name() {
    let addresses = [10, 0, 0, 1, 10, 0, 0, 2, 0x12, 0x34, 7, 91];
    let ssl = b"\x20\0\x0c\x07\0\0\0\0\x22\0\x04pump";
    for proxied_user in [false, true] {
        let trusted = vec!["127.0.0.0/8".parse().unwrap()];
        let options = Options { proxy_protocol: true, trusted, proxied_user, ..plain_listener_options() };
        let sent = [&b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x1b"[..], &addresses, ssl, CONNECT].concat();
        let (accepted, thread) = accept_from(&options, move |mut stream| stream.write_all(&sent).unwrap()).await;
        let Accepted { socket, tls, .. } = accepted.unwrap();
        assert_eq!(socket.client_certificate_names(tls.as_ref()).unwrap().common_name.unwrap(), "pump");
        let tls = tls.unwrap();
        assert_eq!((tls.certificate_user.is_some(), tls.expires()), (proxied_user, None));
        thread.join().unwrap();
    }
}
