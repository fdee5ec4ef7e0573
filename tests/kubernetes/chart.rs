//! What the chart renders for different values, and which values it rejects.

use crate::objects::{CHART_PATH, Objects, as_text, containers, list_items, object_name, run_helm};
use crate::pages;
use crate::support::copy_directory;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Chart values that omit the user and group IDs, as OpenShift requires.
pub(crate) const VALUES_WITHOUT_USER_IDS: &str = "podSecurityContext: {runAsUser: '', runAsGroup: '', fsGroup: ''}";

/// Sets of chart values that together use every value of the chart.
pub(crate) const CHART_VALUE_SETS: [&str; 13] = [
    "",
    VALUES_WITHOUT_USER_IDS,
    "{enabled: true, maintenance: false, podSecurityContext: {runAsUser: 568, runAsGroup: 568, fsGroup: 568}}",
    "replicas: 1",
    "{replicas: 5, existingSecret: other, networkPolicy: false, resources: null}",
    "{replicas: 1, tls: {secretName: broker-tls}, nodeCertificates: {secretName: nightjar-cluster}}",
    "{tls: {secretName: broker-tls}, service: {type: LoadBalancer, annotations: {example.org/pool: mqtt}}}",
    "{nodeCertificates: {secretName: nightjar-cluster}, service: {type: NodePort, externalTrafficPolicy: Cluster}}",
    "nodeCertificates: {secretName: from-cert-manager, layout: cert-manager}",
    // A configuration with tables that the chart also sets, as a Windows editor saves it.
    r#"config: "\uFEFF  [node]\r\nworkers = 2\r\n[cluster]\r\nreplace_after = 'never'\r\n[log]\r\nformat = 'text'""#,
    "{metrics: {serviceMonitor: true, rules: true, labels: {release: watch}}, storage: {size: 1Ti, className: ssd}}",
    "image: {repository: registry.example.org/nightjar, tag: '1.0', pullPolicy: Always, pullSecrets: [registry]}
nodeSelector: {disk: ssd}
tolerations: [{key: dedicated, operator: Exists}]
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app.kubernetes.io/name: nightjar}}}
priorityClassName: important
podAnnotations: {prometheus.io/scrape: 'false'}
resources: {limits: {memory: 512Mi}}",
    "config: |
  [access]
  rules = '${RULES}'
extraEnv: [{name: RULES, value: /srv/rules/access.rules}]
extraVolumes: [{name: rules, mountPath: /srv/rules, readOnly: true, configMap: {name: rules}}]
extraObjects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: rules}, data: {access.rules: '# {{ literal }}'}}]",
];

#[test]
fn all_values_pass_the_linter_and_render_identically_twice() {
    for values in CHART_VALUE_SETS {
        run_helm(&["lint", "--strict", CHART_PATH], values).unwrap();
        let render = || run_helm(&["template", "nightjar", CHART_PATH], values).unwrap();
        assert_eq!(render(), render(), "{values}");
    }
}

#[test]
fn invalid_values_are_rejected_with_a_reason() {
    for (values, reason) in [
        ("replicas: 2", "Use 1, or at least 3"),
        ("replicas: -1", "replicas"),
        ("podSecurityContext: {fsGroup: mqtt}", "fsGroup"),
        ("enabled: 'no'", "enabled"),
        ("podSecurityContext: {runAsUser: 0}", "runAsUser"),
        ("podSecurityContext: {runAsUsr: 568}", "runAsUsr"),
        ("replicas: 65", "replicas"),
        ("replicas: three", "replicas"),
        ("replcas: 3", "replcas"),
        ("service: {typ: NodePort}", "typ"),
        ("service: {type: Ingress}", "LoadBalancer"),
        ("config: {session: {queue_messages: 1}}", "string"),
        ("existingSecret: ''", "existingSecret"),
        ("storage: {size: 10 GB}", "size"),
        ("image: {repository: 'example.org:5000/nightjar:0.2.0'}", "Use image.tag"),
        ("image: {tag: 1.10}", "string"),
        ("extraVolumes: [{name: rules, emptyDir: {}}]", "mountPath"),
    ] {
        let error = run_helm(&["template", "nightjar", CHART_PATH], values).unwrap_err();
        assert!(error.contains(reason), "{values}: {error}");
    }
    for release in ["1st", "my.broker", &"a".repeat(44)] {
        assert!(
            run_helm(&["template", release, CHART_PATH], "").unwrap_err().contains("Choose a release name"),
            "{release}"
        );
    }
}

#[test]
fn the_schema_lists_exactly_the_values() {
    let keys = |object: &Value| object.as_object().unwrap().keys().cloned().collect::<BTreeSet<_>>();
    let schema = fs::read_to_string(format!("{CHART_PATH}/values.schema.json")).unwrap();
    let mut values = keys(&Objects::read(&format!("{CHART_PATH}/values.yaml")).0[0]);
    values.insert("global".to_owned());
    assert_eq!(keys(&serde_json::from_str::<Value>(&schema).unwrap()["properties"]), values);
}

/// Kubernetes restarts the pods only if their template changes.
#[test]
fn settings_and_scaling_leave_the_pod_template_unchanged() {
    let default = Objects::render_chart("");
    for values in ["config: '[session]'", "replicas: 5"] {
        let changed = Objects::render_chart(values);
        assert_ne!(changed.get("ConfigMap"), default.get("ConfigMap"));
        assert_eq!(changed.pod_template("StatefulSet"), default.pod_template("StatefulSet"));
        assert_eq!(
            changed.get("ConfigMap")["data"]["nightjar.toml"],
            default.get("ConfigMap")["data"]["nightjar.toml"]
        );
    }
}

#[test]
fn a_tag_overrides_the_pinned_digest() {
    let digest = format!("sha256:{}", "0".repeat(64));
    let image = |tag: &str| {
        let objects = Objects::render_chart(&json!({"image": {"digest": digest, "tag": tag}}).to_string());
        objects.pod_template("StatefulSet")["spec"]["containers"][0]["image"].clone()
    };
    assert_eq!(image(""), format!("nightjar:{}@{digest}", env!("CARGO_PKG_VERSION")));
    assert_eq!(image("next"), "nightjar:next");
}

#[test]
fn objects_refer_to_existing_pods_ports_and_volumes() {
    for values in CHART_VALUE_SETS {
        // Another release name shows whether any name is fixed.
        let objects = Objects::parse(&run_helm(&["template", "home", CHART_PATH], values).unwrap());
        assert_selectors_match(&objects);
        assert_ports_match(&objects);
        let (set, pod) = (&objects.get("StatefulSet")["spec"], &objects.pod_template("StatefulSet")["spec"]);
        let claims = list_items(&set["volumeClaimTemplates"]).map(object_name);
        let volumes: BTreeSet<_> =
            list_items(&pod["volumes"]).map(|volume| as_text(&volume["name"])).chain(claims).collect();
        assert_eq!(
            volumes,
            list_items(&pod["containers"][0]["volumeMounts"]).map(|mount| as_text(&mount["name"])).collect()
        );
        // No pod is ready until it has found the others, so pods must start together and resolve before they are ready.
        let headless =
            objects.all_of_kind("Service").find(|service| set["serviceName"] == object_name(service)).unwrap();
        assert_eq!(headless["spec"]["clusterIP"], "None");
        assert_eq!(headless["spec"]["publishNotReadyAddresses"], true);
        assert_eq!(set["podManagementPolicy"], "Parallel");
        assert!(!json!(objects.0).to_string().replace("home-nightjar", "").contains("nightjar-nodes"), "{values}");
    }
}

fn assert_selectors_match(objects: &Objects) {
    let (pod, labels) = (objects.pod_template("StatefulSet"), json!({"app.kubernetes.io/name": "home-nightjar"}));
    assert_eq!(pod["metadata"]["labels"], labels);
    objects.all_of_kind("Service").for_each(|service| assert_eq!(service["spec"]["selector"], labels));
    for kind in ["StatefulSet", "PodDisruptionBudget", "ServiceMonitor"] {
        objects.all_of_kind(kind).for_each(|object| assert_eq!(object["spec"]["selector"]["matchLabels"], labels));
    }
    objects.all_of_kind("PodDisruptionBudget").for_each(|budget| assert_eq!(budget["spec"]["maxUnavailable"], 1));
    for spread in list_items(&pod["spec"]["topologySpreadConstraints"]) {
        assert_eq!(spread["labelSelector"]["matchLabels"], labels);
    }
    for policy in objects.all_of_kind("NetworkPolicy").map(|policy| &policy["spec"]) {
        assert_eq!(policy["podSelector"]["matchLabels"], labels);
        let nodes_only = json!({"from": [{"podSelector": {"matchLabels": labels}}], "ports": [{"port": 7883}]});
        assert_eq!(policy["ingress"][1], nodes_only);
    }
    for hook in objects.all_of_kind("Job") {
        assert_eq!(hook["spec"]["template"]["metadata"]["labels"]["app.kubernetes.io/name"], "home-nightjar-shrink");
    }
}

fn assert_ports_match(objects: &Objects) {
    let ports = &objects.pod_template("StatefulSet")["spec"]["containers"][0]["ports"];
    for port in objects.all_of_kind("Service").flat_map(|service| list_items(&service["spec"]["ports"])) {
        let target = list_items(ports).find(|target| target["name"] == port["targetPort"]).unwrap();
        assert_eq!(target["containerPort"], port["port"]);
    }
    let config = as_text(&objects.get("ConfigMap")["data"]["nightjar.toml"]);
    for port in list_items(ports).map(|port| &port["containerPort"]) {
        assert!(config.contains(&format!("\"0.0.0.0:{port}\"")), "nothing listens on {port}");
        for open in objects.all_of_kind("NetworkPolicy").map(|policy| &policy["spec"]["ingress"][0]) {
            assert!(open["from"].is_null());
            assert_eq!(list_items(&open["ports"]).any(|open| open["port"] == *port), *port != 7883, "{port}");
        }
    }
}

/// The "restricted" Pod Security Standard, and a read-only root file system.
#[test]
fn pods_have_minimal_privileges() {
    let objects = Objects::render_chart("");
    for pod in ["StatefulSet", "Job"].map(|kind| &objects.pod_template(kind)["spec"]) {
        assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
        assert_eq!(pod["securityContext"]["runAsUser"], 1883);
        assert_eq!(pod["securityContext"]["seccompProfile"]["type"], "RuntimeDefault");
        assert_eq!(pod["automountServiceAccountToken"], false);
        for context in containers(pod).map(|container| &container["securityContext"]) {
            assert_eq!(context["allowPrivilegeEscalation"], false);
            assert_eq!(context["readOnlyRootFilesystem"], true);
            assert_eq!(context["capabilities"]["drop"], json!(["ALL"]));
        }
    }
}

#[test]
fn the_alerting_rules_use_the_job_of_the_service_monitor() {
    let rendered = run_helm(&["template", "home", CHART_PATH], "metrics: {serviceMonitor: true, rules: true}").unwrap();
    let objects = Objects::parse(&rendered);
    let monitor = &objects.get("ServiceMonitor")["spec"];
    let has_port = |service: &&Value| {
        list_items(&service["spec"]["ports"]).any(|port| port["name"] == monitor["endpoints"][0]["port"])
    };
    let [service] = objects.all_of_kind("Service").filter(has_port).collect::<Vec<_>>()[..] else {
        panic!("expected each pod to be scraped through one Service")
    };
    let job = &service["metadata"]["labels"][as_text(&monitor["jobLabel"])];
    let rules = fs::read_to_string("deploy/prometheus/nightjar.rules.yml").unwrap();
    let expected = Objects::parse(&rules.replace("job=\"nightjar\"", &format!("job={job}")));
    assert_eq!(objects.get("PrometheusRule")["spec"], expected.0[0]);
}

#[test]
fn the_cert_manager_example_covers_all_nodes() {
    let blocks = pages::code_blocks("docs/kubernetes.md");
    let example =
        Objects::parse(&blocks.iter().find(|block| block.has_prefix("yaml apiVersion: cert-manager")).unwrap().text);
    let [self_signed, ca, issuer, certificate] = &example.0[..] else {
        panic!("expected two issuers and two certificates")
    };
    assert_eq!(ca["spec"]["issuerRef"]["name"], object_name(self_signed));
    assert_eq!(ca["spec"]["privateKey"]["rotationPolicy"], "Never");
    assert_eq!(issuer["spec"]["ca"]["secretName"], ca["spec"]["secretName"]);
    assert_eq!(certificate["spec"]["issuerRef"]["name"], object_name(issuer));
    let nodes: Vec<_> =
        list_items(&certificate["spec"]["dnsNames"]).map(|host| format!("{}:7883", as_text(host))).collect();
    assert_eq!(Objects::from_plain_manifests().get("ConfigMap")["data"]["nodes"], nodes.join(","));
}

#[track_caller]
fn assert_user_and_group_ids(objects: &Objects, expected: [Option<u32>; 3]) {
    for context in ["StatefulSet", "Job"].map(|kind| &objects.pod_template(kind)["spec"]["securityContext"]) {
        let ids = ["runAsUser", "runAsGroup", "fsGroup"].map(|key| context.get(key).cloned());
        assert_eq!(ids, expected.map(|id| id.map(Value::from)));
        assert_eq!(context["runAsNonRoot"], true);
        assert_eq!(context["seccompProfile"]["type"], "RuntimeDefault");
    }
}

#[test]
fn the_user_and_groups_can_be_changed_or_omitted() {
    let changed = Objects::render_chart("podSecurityContext: {runAsUser: 1000680000, runAsGroup: 0}");
    assert_user_and_group_ids(&changed, [Some(1_000_680_000), Some(0), Some(1883)]);
    assert_user_and_group_ids(&Objects::render_chart(VALUES_WITHOUT_USER_IDS), [None; 3]);
    assert_user_and_group_ids(&Objects::render_chart(&VALUES_WITHOUT_USER_IDS.replace("''", "null")), [None; 3]);
    assert_user_and_group_ids(&Objects::render_chart("podSecurityContext: null"), [None; 3]);
}

/// `helm upgrade --reuse-values` omits the values that the installed chart does not have.
#[test]
fn the_values_of_an_older_chart_render_the_default_objects() {
    assert_eq!(
        Objects::render_chart("{enabled: null, maintenance: null, podSecurityContext: null}"),
        Objects::render_chart("")
    );
}

#[test]
fn a_disabled_chart_renders_nothing() {
    for values in CHART_VALUE_SETS {
        assert_eq!(run_helm(&["template", "nightjar", CHART_PATH, "--set=enabled=false"], values).unwrap().trim(), "");
    }
}

#[test]
fn a_parent_chart_can_disable_the_chart_and_omit_the_ids() {
    let parent = tempfile::tempdir().unwrap();
    copy_directory(Path::new(CHART_PATH), &parent.path().join("charts/nightjar"));
    let dependency = json!({"name": "nightjar", "version": "*", "condition": "nightjar.enabled"});
    let chart = json!({"apiVersion": "v2", "name": "home", "version": "1.0.0", "dependencies": [dependency]});
    fs::write(parent.path().join("Chart.yaml"), chart.to_string()).unwrap();
    let render = |values: &str| {
        Objects::parse(&run_helm(&["template", "nightjar", parent.path().to_str().unwrap()], values).unwrap())
    };
    assert_eq!(render("nightjar: {enabled: true}"), Objects::render_chart(""));
    assert_eq!(render("nightjar: {enabled: false}"), Objects::default());
    let no_ids = format!("nightjar: {{{VALUES_WITHOUT_USER_IDS}}}");
    assert_user_and_group_ids(&render(&no_ids), [None; 3]);
    fs::write(parent.path().join("values.yaml"), no_ids).unwrap();
    assert_user_and_group_ids(&render(""), [None; 3]);
}

#[test]
fn stopping_the_brokers_removes_no_node_and_keeps_the_cluster_configuration() {
    let config = |objects: &Objects| objects.get("ConfigMap")["data"]["nightjar.toml"].clone();
    for (values, replicas) in [("replicas: 0", 0), ("maintenance: true", 3)] {
        run_helm(&["lint", "--strict", CHART_PATH], values).unwrap();
        let objects = Objects::render_chart(values);
        assert_eq!(objects.get("StatefulSet")["spec"]["replicas"], replicas);
        assert_eq!(objects.all_of_kind("Job").count(), 0);
        assert_eq!(config(&objects), config(&Objects::render_chart("")));
    }
}

#[test]
fn an_extra_volume_replaces_the_temporary_directory() {
    let objects = Objects::render_chart("extraVolumes: [{name: tmp, mountPath: /tmp, emptyDir: {medium: Memory}}]");
    let mounts = list_items(&objects.pod_template("StatefulSet")["spec"]["containers"][0]["volumeMounts"]);
    let names: Vec<_> =
        mounts.filter(|mount| mount["mountPath"] == "/tmp").map(|mount| as_text(&mount["name"])).collect();
    assert_eq!(names, ["tmp"]);
}
