//! Tests the verdict cache, and responses that must not authenticate a client.
#![allow(clippy::unwrap_used)]
use super::*;
use crate::throttle::{LoginSource, Throttle};
use nightjar_base::Wall;
use nightjar_platform::task;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Starts a service that always sends `answer`. Returns its URL and a request counter.
fn start_service(answer: &'static str) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/auth", listener.local_addr().unwrap());
    let requests = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&requests);
    task::thread("service", move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut request = Vec::new();
            let mut buffer = [0; 4096];
            while !request.ends_with(b"}") {
                let got = stream.read(&mut buffer).unwrap();
                request.extend_from_slice(&buffer[..got]);
            }
            count.fetch_add(1, Ordering::SeqCst);
            let _ = stream.write_all(answer.as_bytes());
        }
    })
    .unwrap();
    (url, requests)
}

fn new_callout(url: &str, clock: &Clock) -> Callout {
    let settings = nightjar_config::Auth {
        http_url: Some(url.to_owned()),
        http_timeout: Duration::from_millis(500),
        ..nightjar_config::Auth::default()
    };
    Callout::new(AuthMethod::Http, &settings, clock, None).unwrap().unwrap()
}

fn credentials_with_password<'a>(password: &'a [u8]) -> Credentials<'a> {
    Credentials {
        client_id: "c1",
        user: Some("ann"),
        password: Some(password),
        address: None,
        listener: "main",
        certificate_user: None,
        anonymous: false,
        methods: None,
    }
}

async fn authenticate_password(callout: &Callout, password: &[u8], clock: &Clock) -> Result<MethodResult, Denied> {
    let throttle = Arc::new(Throttle::new(&nightjar_config::Auth::default(), clock.clone(), None));
    let mut guess = throttle.begin_attempt(LoginSource { address: None, certificate: None, client_id: "" }, None, None);
    let verifier = PasswordVerifier::new(&config::Auth::default(), clock.clone(), None).unwrap();
    callout
        .authenticate(&credentials_with_password(password), &ConnectionDetails::default(), &mut guess, &verifier)
        .await
}

#[tokio::test]
async fn verdicts_of_the_service_are_cached() {
    let clock = Clock::manual(Wall(0));
    let body = r#"{"allow":true,"groups":["ops"],"publish":["up/#"],"expires_in":60}"#;
    let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
    let (url, requests) = start_service(answer.leak());
    let callout = new_callout(&url, &clock);
    for _ in 0..3 {
        let MethodResult::Accepted(identity) = authenticate_password(&callout, b"pw", &clock).await.unwrap() else {
            panic!("the service allows it")
        };
        assert_eq!((identity.user.as_deref(), identity.expires), (None, Some(Wall(60_000))));
        assert!(identity.grants.is_some() && &*identity.groups[0] == "ops");
    }
    assert_eq!(requests.load(Ordering::SeqCst), 1);
    authenticate_password(&callout, b"other", &clock).await.unwrap();
    clock.advance(Duration::from_secs(60));
    authenticate_password(&callout, b"other", &clock).await.unwrap();
    assert_eq!(requests.load(Ordering::SeqCst), 3);
}

#[tokio::test]
async fn only_a_valid_response_authenticates() {
    let clock = Clock::manual(Wall(0));
    for (answer, yes, no, unknown) in [
        ("HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\nConnection: close\r\n\r\n", false, true, false),
        ("HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n", false, false, true),
        ("HTTP/1.1 500 Oops\r\nContent-Length: 0\r\nConnection: close\r\n\r\n", false, false, false),
        ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{}", false, false, false),
        ("HTTP/1.1 200 OK\r\nContent-Length: 4\r\nConnection: close\r\n\r\ntrue", false, false, false),
        (
            "HTTP/1.1 302 Found\r\nLocation: http://x/\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
            false,
            false,
            false,
        ),
        ("garbage", false, false, false),
    ] {
        let (url, _) = start_service(answer);
        let result = authenticate_password(&new_callout(&url, &clock), b"canary", &clock).await;
        assert_eq!(matches!(result, Ok(MethodResult::Accepted(_))), yes, "{answer}");
        assert_eq!(matches!(result, Ok(MethodResult::Rejected(_))), no, "{answer}");
        assert_eq!(matches!(result, Ok(MethodResult::Unknown(_))), unknown, "{answer}");
        if let Err(denied) = result {
            assert!(!denied.to_string().contains("canary"), "{denied}");
        }
    }
    let gone = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let result = authenticate_password(&new_callout(&format!("http://{gone}/"), &clock), b"pw", &clock).await;
    assert!(matches!(result, Err(Denied::Unavailable(_))));
}
