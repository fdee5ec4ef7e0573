//! The pages about several nodes.

use crate::reader::ManualReader;
use crate::sandbox::ShellJob;
use crate::sinks::WEBHOOK_RECEIVER_COMMAND;
use crate::support::{ms, need, secs, wait_until};
use serde_json::Value;

/// Starts a node at the address of its host `nodeN`, with its data in `dataN`.
fn start_node(reader: &ManualReader, number: usize, config: &str) -> ShellJob {
    reader.shell.write(&format!("node{number}.toml"), &config.replace("0.0.0.0", &format!("127.0.0.1{number}")));
    reader
        .shell
        .start(&format!("nightjar serve --config node{number}.toml --data data{number} --set admin.address=off"))
}

/// Points `nightjar ctl` at this node.
fn select_node(reader: &ManualReader, number: usize) {
    reader.run_command(&format!("ln -sfn data{number} nightjar-data"));
    reader.shell.retry_until_success("nightjar ctl cluster status");
}

/// Waits until these are the cluster's nodes, and all of them vote.
#[track_caller]
fn wait_for_voters(reader: &ManualReader, names: [&str; 3]) {
    wait_until(&format!("{names:?} vote"), secs(60), || {
        std::thread::sleep(ms(100));
        let status: Value = serde_json::from_str(&reader.shell.run("nightjar ctl --json cluster status")).unwrap();
        let votes = |name: &str| {
            let named = |node: &&Value| node["name"].as_str().unwrap().starts_with(name);
            let votes = |node: &Value| node["up"] == true && node["votes"] == 1 && node["control"] != "follower";
            status["nodes"]
                .as_array()
                .unwrap()
                .iter()
                .filter(named)
                .any(|node| node["stage"] == "active" && votes(node))
        };
        names.into_iter().all(votes)
    });
}

pub(crate) fn cluster(reader: &ManualReader) {
    let first = reader.take_block("toml [node]").text;
    let listed = first.lines().find(|line| line.starts_with("nodes = ")).unwrap();
    let config = |number: usize, nodes: &str| {
        first.replace(listed, "NODES").replace("node1", &format!("node{number}")).replace("NODES", nodes)
    };
    reader.run_block("sh nightjar cert dev");
    need("openssl", reader.shell.start("command -v openssl").wait() == 0);
    reader.run_block("sh (umask");
    reader.run_command("cp cluster-secret /etc/nightjar");
    reader.run_command("echo secret | nightjar passwd add /etc/nightjar/passwords ann --stdin");

    let [one, two, three] = [1, 2, 3].map(|number| start_node(reader, number, &config(number, listed)));
    select_node(reader, 1);
    wait_for_voters(reader, ["node1", "node2", "node3"]);
    reader.run_block("sh nightjar ctl cluster status")[0].expect_output("node3");
    reader.run_command("mosquitto_pub -h node2 -u ann -P secret -q 1 -r -t kept -m hello");
    reader.run_block("sh nightjar ctl cluster replicas");

    reader.shell.stop(&three);
    reader.run_command("rm -r data3");
    reader.run_block("sh nightjar ctl cluster replace node3\n");
    let three = start_node(reader, 3, &config(3, listed));
    reader.shell.retry_until_success("nightjar health --data data3");
    wait_for_voters(reader, ["node1", "node2", "node3"]);

    reader.shell.stop(&three);
    let four = start_node(reader, 4, &config(4, &listed.replace(']', ", \"node4:7883\"]")));
    reader.shell.retry_until_success("nightjar health --data data4");
    reader.run_block("sh nightjar ctl cluster replace node3 node4");
    wait_for_voters(reader, ["node1", "node2", "node4"]);

    [one, two, four].iter().for_each(|node| reader.shell.stop(node));
    recover_first_node(reader);
    let one = start_node(reader, 1, &config(1, listed));
    reader.shell.retry_until_success("mosquitto_sub -h node1 -u ann -P secret -t kept -C 1 -W 5 | grep hello");
    reader.shell.stop(&one);

    reader.run_command("rm -r data?");
    grow_from_one_node(reader);
    start_cluster_from_environment(reader);
    let _nodes = [1, 2, 3].map(|number| start_node(reader, number, &config(number, "")));
    let by_command = reader.take_block("sh nightjar ctl cluster form").steps();
    for (number, step) in [(1, &by_command[0]), (2, &by_command[1]), (3, &by_command[1])] {
        select_node(reader, number);
        reader.run_step(step);
    }
    select_node(reader, 1);
    wait_for_voters(reader, ["node1", "node2", "node3"]);
    reader.run_block("sh nightjar ctl cluster drain");
}

/// The data of a standalone broker reaches the new nodes, which serve it only to clients with a password.
fn grow_from_one_node(reader: &ManualReader) {
    let existing = "auth.password_file = '/etc/nightjar/passwords'\nlisteners.main.address = '0.0.0.0:1883'\n";
    let standalone = start_node(reader, 1, existing);
    reader.shell.retry_until_success("mosquitto_sub -h node1 -u ann -P secret -c -i shop -q 1 -t orders -E");
    reader.run_command("mosquitto_pub -h node1 -u ann -P secret -q 1 -t orders -m chairs");
    reader.shell.stop(&standalone);

    let config = format!("{existing}{}", reader.take_block("toml [cluster]").text);
    let nodes = [1, 2, 3].map(|number| {
        start_node(reader, number, &config.replace("advertise = \"node1", &format!("advertise = \"node{number}")))
    });
    select_node(reader, 1);
    wait_for_voters(reader, ["node1", "node2", "node3"]);
    reader.shell.retry_until_success("nightjar health --data data2 && nightjar health --data data3");
    let checks = reader.run_block("console $ nightjar ctl cluster status");
    assert!(checks[0].expect_success().contains("active"));
    reader
        .run_command("timeout 10 mosquitto_sub -h node3 -u ann -P secret -c -i shop -q 1 -t orders -C 1")
        .expect_output("chairs");
    nodes.iter().for_each(|node| reader.shell.stop(node));
    reader.run_command("rm -r data?");
}

fn start_cluster_from_environment(reader: &ManualReader) {
    let example = reader.take_block("sh export NIGHTJAR_").text.replace("nightjar serve", "exec nightjar serve");
    reader.run_command(
        "for name in CLUSTER_SECRET ADMIN_TOKEN MQTT_PASSWORD; do echo $name=$(openssl rand -hex 32); done > values",
    );
    let nodes = [1, 2, 3].map(|number| {
        let own = example.replace("ADVERTISE=node1", &format!("ADVERTISE=node{number}"));
        let own = own
            .replace("0.0.0.0", &format!("127.0.0.1{number}"))
            .replace("/var/lib/nightjar", &format!("data{number}"));
        reader.shell.start(&format!(". ./values\n{own}"))
    });
    let ctl = "NIGHTJAR_ADMIN_TOKEN=$ADMIN_TOKEN nightjar ctl --url http://127.0.0.12:9883";
    reader.shell.retry_until_success("nightjar health --data data2");
    reader.shell.retry_until_success(&format!(". ./values; {ctl} role allow admin publish kept"));
    reader
        .shell
        .retry_until_success(". ./values; mosquitto_pub -h node1 -u admin -P $MQTT_PASSWORD -q 1 -r -t kept -m hello");
    reader.shell.retry_until_success(
        ". ./values; mosquitto_sub -h node3 -u admin -P $MQTT_PASSWORD -t kept -C 1 -W 5 | grep hello",
    );
    nodes.iter().for_each(|node| reader.shell.stop(node));
    reader.run_command("rm -r data?");
}

/// Follows the recovery procedure: restores the first node's data from `damaged`, and makes it a single-node cluster.
fn recover_first_node(reader: &ManualReader) {
    reader.run_command(
        "mv data1 /var/lib/nightjar/damaged && cd /var/lib/nightjar && mkdir sled && touch cluster journal-1",
    );
    reader.run_command(&reader.take_block("sh cd /var/lib/nightjar").text);

    let compare = &reader.take_block("console $ nightjar store recover").steps()[0];
    let without_numbers = |table: &str| -> Vec<String> {
        table.split_whitespace().filter(|word| word.parse::<u64>().is_err()).map(String::from).collect()
    };
    let printed = reader.shell.start(&compare.command);
    printed.wait_for_output(&compare.output, |output| {
        without_numbers(output).starts_with(&without_numbers(&compare.output))
    });
    printed.wait();

    reader.run_block("sh nightjar store recover");
    reader.run_command("mv /var/lib/nightjar data1");
}

pub(crate) fn alerts(reader: &ManualReader) {
    reader.shell.write("rules", "deny everyone to publish on hall/#\n");
    let [_, _, third] = [1, 2, 3].map(|number| {
        let config = format!(
            "access.rules = 'rules'\nlisteners.main = {{ address = '0.0.0.0:1883', anonymous = true }}\n[cluster]\n\
             name = 'n{number}'\nlisten = '0.0.0.0:7883'\nadvertise = 'node{number}:7883'\ninsecure = true\n\
             nodes = ['node1:7883', 'node2:7883', 'node3:7883']\n"
        );
        start_node(reader, number, &config)
    });
    select_node(reader, 1);
    wait_for_voters(reader, ["n1", "n2", "n3"]);
    reader.run_command("mosquitto_pub -h node1 -i press-1 -q 1 -t hall/temp -m 21 --repeat 71");
    reader.shell.stop(&third);

    reader.shell.retry_until_success("nightjar ctl status | grep '3 alerts'");
    reader.run_block("console $ nightjar ctl status");

    let receiver = reader.shell.start(WEBHOOK_RECEIVER_COMMAND);
    reader.shell.retry_until_success("curl -s http://127.0.0.1:8080");
    for step in (0..2).flat_map(|_| reader.take_block("sh nightjar ctl alerts webhook").steps()) {
        let hosts = [
            "https://hooks.slack.com",
            "https://ntfy.sh",
            "https://discord.com",
            "https://WORKFLOW-URL",
            "http://alertmanager:9093",
        ];
        reader.run_command(
            &hosts.iter().fold(step.command, |command, host| command.replace(host, "http://127.0.0.1:8080")),
        );
    }
    receiver.expect_output(r#""text":"Nightjar: warning test began\nThis is a test of the webhook chat."#);
    receiver.expect_output("\nThis is a test of the webhook phone.");
}
