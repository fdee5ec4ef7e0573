//! The Rust code of the manual. Each block must appear in code that a test compiles and runs.

#[allow(unreachable_pub)]
#[path = "../../examples/embed.rs"]
mod example;

use nightjar::config::Sources;
use nightjar::platform::clock::Clock;
use nightjar::{Builder, Message, node};
use std::path::Path;

#[tokio::main]
async fn run(directory: &Path) -> Result<(), nightjar::Error> {
    let broker = Builder::new().data(directory).listen("127.0.0.1:0").set("session.queue_messages", 50_000).start()?;
    broker.publish(Message::new("plant/state", "running").retained()).await?;

    let mut states = broker.subscribe("plant/state").await?;
    assert_eq!(states.recv().await?.payload, b"running");
    broker.shutdown()
}

fn run_as_process(file: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let sources = Sources { file: Some(file.into()), ..Sources::default() };
    let loaded = node::load(&sources, &Clock::machine())?;
    node::run(&sources, loaded)?;
    Ok(())
}

#[test]
fn a_process_reports_its_missing_config_file() {
    assert!(run_as_process(Path::new("missing.toml")).unwrap_err().to_string().contains("missing.toml"));
}

#[test]
fn the_examples_run() {
    example::main().unwrap();
    run(tempfile::tempdir().unwrap().path()).unwrap();
}

#[test]
fn each_block_of_the_page_is_tested() {
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let code = [include_str!("../../examples/embed.rs"), include_str!("manual.rs"), include_str!("host.rs")].map(words);
    let page = std::fs::read_to_string("docs/embedding.md").unwrap();
    let blocks: Vec<_> = page.split("```rust\n").skip(1).map(|rest| words(rest.split("```").next().unwrap())).collect();
    assert!(!blocks.is_empty());
    for block in blocks {
        assert!(code.iter().any(|code| code.contains(&block)), "no test contains: {block}");
    }
}
