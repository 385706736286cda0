//! The pull phase of a revision, from admission to the stored result.

use gantry_env::Env;
use gantry_leader::admission::policy::check_tag_changes;
use gantry_leader::catalog::{point_tag, record_pull};
use gantry_leader::image_access::{check_project_files, check_use, may_fetch};
use gantry_leader::tasks::pulls::{Pull, keep_tags};
use gantry_model::build::RegistryAuth;
use gantry_model::container::PullPolicy;
use gantry_model::object::{ConditionReason, ImageRecord, LABEL_TRUSTED_FOR_IMAGES, Node};
use gantry_model::resource::{Isolation, NamespaceSpec, Resource, Spec};
use gantry_model::spec::{Application, DataSpec, Delivery, ProjectMount, PullOptions};
use gantry_model::{ApiError, Bytes64, ErrorCode, NodeId, Timestamp};
use gantry_reconcile::{NoAcks, View, assess, reconcile};
use gantry_state::{Key, Op, Transaction};

use super::{Cluster, IMAGE, admission, application, name, spec};

const REMOTE: &str = "registry.example.org/app:2";

fn web(image: &str, policy: PullPolicy) -> Application {
    let mut web = spec();
    web.template.containers[0].spec.image = image.to_string();
    let options = PullOptions {
        policy,
        ..PullOptions::default()
    };
    web.image_pull.images.insert(image.to_string(), options);
    application(&[("web", web)])
}

fn digest(digit: &str) -> String {
    format!("sha256:{}", digit.repeat(64))
}

impl Cluster {
    fn pull(&self) -> Option<Pull> {
        Pull::of(&self.state, &self.service("web"))
    }

    /// Has a node report the image, and stores the result of the pull.
    fn complete(&mut self, pull: &Pull, digit: &str) {
        let image = ImageRecord {
            digest: digest(digit),
            ..self.state.image(&digest("1")).expect("it exists").clone()
        };
        self.commit(&Transaction::new(Timestamp(1), vec![Op::put(image)]));
        let decision = record_pull(&self.state, &self.env, pull, &digest(digit)).expect("it is admissible");
        self.commit(&decision.transaction);
    }

    fn fail(&mut self, code: ErrorCode) {
        let pull = self.pull().expect("a pull is due");
        let decision = pull.failed(&self.state, &self.env, &ApiError::new(code, "", "the reason"));
        self.commit(&decision.transaction);
    }

    fn is_no_op(&self, application: &Application) -> bool {
        let decision = admission::apply(&self.state, &self.env, application, false).expect("it is valid");
        decision.transaction.ops.is_empty()
    }

    fn requests_placement(&self) -> bool {
        let state = &self.state;
        let now = self.env.now();
        let view = View {
            state,
            now,
            acks: &NoAcks,
        };
        let plan = reconcile(&view, self.service("web").id, &mut || gantry_model::ReplicaId(7));
        !plan.place.is_empty()
    }

    fn tagged(&self, reference: &str) -> Option<String> {
        self.state.tag(reference).map(|tag| tag.digest.clone())
    }
}

#[test]
fn revision_starts_only_once_its_image_is_pinned() {
    let mut cluster = Cluster::new();
    let application = web(REMOTE, PullPolicy::Missing);
    cluster.apply(&application);
    assert!(!cluster.requests_placement());
    assert!(cluster.is_no_op(&application));
    cluster.complete(&cluster.pull().expect("it is missing"), "2");
    let service = cluster.service("web");
    let revision = cluster.state.revision_of(service.id, 1).expect("it exists");
    assert_eq!(revision.spec.template.first().spec.image_digest, Some(digest("2")));
    assert_eq!((service.revision, cluster.tagged(REMOTE)), (1, Some(digest("2"))));
    assert!(cluster.requests_placement());
    assert!(cluster.is_no_op(&application));
}

#[test]
fn mounted_image_is_pulled_and_pinned_before_the_revision_starts() {
    let mut web = spec();
    web.template
        .first_mut()
        .spec
        .image_mounts
        .push(gantry_model::spec::ImageMount {
            image: REMOTE.to_string(),
            image_digest: None,
            target: "/assets".to_string(),
            subpath: None,
        });
    let mut cluster = Cluster::new();
    let application = application(&[("web", web)]);
    cluster.apply(&application);
    assert!(!cluster.requests_placement());
    cluster.complete(&cluster.pull().expect("it is missing"), "2");
    let service = cluster.service("web");
    assert_eq!(
        service.spec.template.first().spec.image_mounts[0].image_digest,
        Some(digest("2"))
    );
    assert!(cluster.requests_placement() && cluster.is_no_op(&application));
}

#[test]
fn transient_errors_back_off_and_a_permanent_one_waits_for_an_apply() {
    let mut cluster = Cluster::new();
    let application = web(REMOTE, PullPolicy::Missing);
    cluster.apply(&application);
    let failure = |cluster: &Cluster| {
        let status = assess(&cluster.state, &cluster.service("web"), cluster.env.now()).status;
        status
            .failure(1)
            .map(|failure| (failure.reason, failure.message.to_string()))
    };
    for wait in [1_000, 2_000] {
        cluster.fail(ErrorCode::Unavailable);
        let retry_at = cluster.service("web").pull.retry_at;
        assert_eq!(retry_at, Some(Timestamp(cluster.env.now().0 + wait)));
        assert_eq!(failure(&cluster), None);
    }
    cluster.fail(ErrorCode::NotFound);
    let message = format!("failed to pull image {REMOTE}: the reason");
    assert_eq!(failure(&cluster), Some((ConditionReason::ImagePullFailed, message)));
    assert_eq!(cluster.pull(), None);
    assert_eq!(cluster.apply(&application), Vec::<String>::new());
    assert!(cluster.pull().is_some());
}

#[test]
fn refresh_creates_a_revision_only_for_another_digest() {
    let mut cluster = Cluster::new();
    cluster.apply(&web(IMAGE, PullPolicy::Missing));
    for (digit, revision) in [("1", 1), ("2", 2)] {
        cluster.apply(&web(IMAGE, PullPolicy::Always));
        assert_eq!(cluster.service("web").revision, 1);
        cluster.complete(&cluster.pull().expect("it is refreshed"), digit);
        assert_eq!((cluster.service("web").revision, cluster.pull()), (revision, None));
        assert_eq!(cluster.tagged(IMAGE), Some(digest(digit)));
    }
}

#[test]
fn refresh_by_a_namespace_editor_moves_no_tag() {
    let mut cluster = Cluster::new();
    let application = web(IMAGE, PullPolicy::Always);
    let mut decision = admission::apply(&cluster.state, &cluster.env, &application, false).expect("it is valid");
    keep_tags(&cluster.state, &mut decision, |_| false);
    assert_eq!(decision.warnings().len(), 1);
    cluster.commit(&decision.transaction);
    let pull = cluster.pull().expect("the revision is pending");
    assert_eq!(pull.known_digest(&cluster.state), Some(digest("1")));
    cluster.complete(&pull, "2");
    assert_eq!(cluster.tagged(IMAGE), Some(digest("1")));
}

#[test]
fn result_of_a_superseded_pull_is_dropped() {
    let mut cluster = Cluster::new();
    cluster.apply(&web(REMOTE, PullPolicy::Missing));
    let superseded = cluster.pull().expect("it is missing");
    cluster.apply(&web("registry.example.org/app:3", PullPolicy::Missing));
    cluster.complete(&superseded, "2");
    assert!(cluster.service("web").spec.image_pull.pending);
    assert_eq!(cluster.tagged(REMOTE), None);
    assert_eq!(cluster.rollout("web").from, 0, "revision 1 never had its image");
}

#[test]
fn credentials_stay_in_their_namespace_and_with_their_registry() {
    let auth = RegistryAuth::Bearer("token".to_string());
    let with_login = |namespace: &str, image: &str, is_stored: bool| {
        let mut application = web(image, PullPolicy::Missing);
        application.namespace = name(namespace);
        for spec in application.services.values_mut() {
            spec.image_pull.secrets.push(name("login"));
        }
        let secret = DataSpec {
            content: Some(Bytes64(auth.to_pull_secret("registry.example.org"))),
            shared_name: None,
            labels: Default::default(),
        };
        application.secrets.extend(is_stored.then(|| (name("login"), secret)));
        application
    };
    let mut cluster = Cluster::new();
    cluster.apply(&with_login("other", REMOTE, true));
    for (image, is_stored, expected) in [
        (REMOTE, false, None),
        (REMOTE, true, Some(auth.clone())),
        ("evil.example.org/app:2", true, None),
    ] {
        cluster.apply(&with_login("shop", image, is_stored));
        assert_eq!(cluster.pull().expect("it is missing").auth, expected, "{image}");
    }
}

#[test]
fn credentials_are_sent_only_to_nodes_that_the_constraints_allow() {
    let mut cluster = Cluster::new();
    cluster.add_node(Default::default());
    cluster.apply(&web(REMOTE, PullPolicy::Missing));
    let mut service = cluster.service("web");
    let mut pull = cluster.pull().expect("it is missing");
    pull.auth = Some(RegistryAuth::Bearer("token".to_string()));
    pull.node(&cluster.state, &service).expect("it has no constraints");

    let constraint = "node.labels.tier==trusted".parse().expect("a valid constraint");
    std::sync::Arc::make_mut(&mut service.spec)
        .placement
        .constraints
        .push(constraint);
    let refused = pull.node(&cluster.state, &service).expect_err("the node is excluded");
    assert_eq!(refused.code, ErrorCode::Unavailable);
    assert!(refused.reason.contains("placement constraints"), "{refused}");
    pull.auth = None;
    pull.node(&cluster.state, &service)
        .expect("any node may pull a public image");
}

#[test]
fn an_isolated_namespace_pulls_only_on_its_nodes() {
    let mut cluster = Cluster::new();
    cluster.add_node(Default::default());
    cluster.apply(&web(REMOTE, PullPolicy::Missing));
    let service = cluster.service("web");
    let pull = cluster.pull().expect("it is missing");
    let node = cluster.state.nodes().next().expect("a node").id;
    for (constraint, expected) in [
        (format!("node.id!={node}"), None),
        (format!("node.id=={node}"), Some(node)),
    ] {
        let isolation = Isolation {
            nodes: vec![constraint.parse().expect("a valid constraint")],
            ..Isolation::default()
        };
        let settings = NamespaceSpec {
            isolation: Some(isolation),
            ..NamespaceSpec::default()
        };
        let namespace = Resource::new(None, service.namespace.clone(), Spec::Namespace(settings));
        cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(namespace)]));
        let chosen = pull.node(&cluster.state, &service).ok().map(|chosen| chosen.id);
        assert_eq!(chosen, expected, "{constraint}");
    }
}

#[test]
fn a_pinned_image_is_only_that_digest_or_a_member_of_that_index() {
    let mut cluster = Cluster::new();
    let application = web(
        &format!("registry.example.org/app@{}", digest("a")),
        PullPolicy::Missing,
    );
    cluster.apply(&application);
    let pull = cluster.pull().expect("it is missing");
    let refused = record_pull(&cluster.state, &cluster.env, &pull, &digest("1")).expect_err("it is another image");
    assert!(refused.reason.contains("is not the pinned image"), "{refused}");

    let mut index = cluster.state.image(&digest("1")).expect("it exists").clone();
    index.digest = digest("a");
    index.manifest.manifests = vec![digest("2").parse().expect("a valid digest")];
    cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(index)]));
    record_pull(&cluster.state, &cluster.env, &pull, &digest("1")).expect_err("the index does not list it");
    cluster.complete(&pull, "2");
    assert_eq!(
        cluster.service("web").spec.template.first().spec.image_digest,
        Some(digest("2"))
    );
    assert!(cluster.is_no_op(&application));
}

#[test]
fn an_image_that_was_pulled_with_credentials_is_private() {
    const PRIVATE: &str = "gantry.local/shop/registry.example.org/app:2";
    let mut cluster = Cluster::new();
    let mut application = web(REMOTE, PullPolicy::Missing);
    let secret = DataSpec {
        content: Some(Bytes64(
            RegistryAuth::Bearer("token".to_string()).to_pull_secret("registry.example.org"),
        )),
        shared_name: None,
        labels: Default::default(),
    };
    application.secrets.insert(name("login"), secret);
    for spec in application.services.values_mut() {
        spec.image_pull.secrets.push(name("login"));
    }
    cluster.apply(&application);
    cluster.complete(&cluster.pull().expect("it is missing"), "2");
    assert_eq!(cluster.tagged(REMOTE), None);
    assert_eq!(cluster.tagged(PRIVATE), Some(digest("2")));
    assert!(cluster.is_no_op(&application));

    let by_digest = format!("registry.example.org/app@{}", digest("2"));
    let outcome = |cluster: &Cluster, namespace: &str, image: &str, policy: PullPolicy| {
        let mut application = web(image, policy);
        application.namespace = name(namespace);
        let spec = application.services.remove(&name("web")).expect("it exists");
        application.services.insert(name("second"), spec);
        let decision = admission::apply(&cluster.state, &cluster.env, &application, false).expect("it is valid");
        let mut details = decision.changes.iter().flat_map(|change| &change.details);
        match check_use(&cluster.state, &decision.transaction) {
            Err(_) => "denied",
            Ok(()) if details.any(|detail| detail.text.starts_with("pull ")) => "pulled",
            Ok(()) => "used",
        }
    };
    let cases = [
        (REMOTE, PullPolicy::Missing, "pulled"),
        (by_digest.as_str(), PullPolicy::Missing, "pulled"),
        (by_digest.as_str(), PullPolicy::Never, "denied"),
        (PRIVATE, PullPolicy::Missing, "denied"),
    ];
    for (image, policy, expected) in cases {
        assert_eq!(outcome(&cluster, "shop", image, policy), "used", "{image}");
        assert_eq!(outcome(&cluster, "other", image, policy), expected, "{image}");
    }
    assert!(!may_fetch(&cluster.state, NodeId(7), &digest("2")));

    let mut sharing = Transaction::new(Timestamp(1), Vec::new());
    point_tag(&cluster.state, REMOTE, &digest("2"), "an administrator", &mut sharing);
    cluster.commit(&sharing);
    for (image, policy, _) in cases {
        assert_eq!(outcome(&cluster, "other", image, policy), "used", "{image}");
    }
    assert!(may_fetch(&cluster.state, NodeId(7), &digest("2")));
}

#[test]
fn only_the_label_of_an_operator_lets_a_node_resolve_tags() {
    let mut cluster = Cluster::new();
    let labels = std::collections::BTreeMap::from([(LABEL_TRUSTED_FOR_IMAGES.to_string(), "true".to_string())]);
    cluster.add_node(gantry_model::object::NodeFacts {
        labels: labels.clone(),
        ..Default::default()
    });
    cluster.apply(&web(REMOTE, PullPolicy::Missing));
    let service = cluster.service("web");
    assert!(matches!(Pull::resolver(&cluster.state, &service), Ok(None)));
    let node = Node {
        labels,
        ..cluster.state.node(NodeId(1)).expect("it exists").clone()
    };
    cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(node)]));
    assert!(matches!(Pull::resolver(&cluster.state, &service), Ok(Some(_))));
}

#[test]
fn the_tags_of_a_service_with_host_access_are_reserved() {
    for privileged in [false, true] {
        let mut cluster = Cluster::new();
        let mut application = web(IMAGE, PullPolicy::Missing);
        for spec in application.services.values_mut() {
            spec.template.first_mut().spec.privileged = privileged;
        }
        cluster.apply(&application);
        let shadow = "gantry.local/shop/docker.io/library/app:1";
        for (reference, is_used) in [(IMAGE, true), (shadow, true), (REMOTE, false)] {
            let mut moved = Transaction::new(Timestamp(1), Vec::new());
            point_tag(&cluster.state, reference, &digest("2"), "an editor", &mut moved);
            let deleted = Transaction::new(Timestamp(1), vec![Op::Delete(Key::Tag(reference.to_string()))]);
            for transaction in [moved, deleted] {
                let checked = check_tag_changes(&cluster.state, &transaction);
                assert_eq!(checked.is_err(), privileged && is_used, "{reference}");
            }
        }
    }
}

#[test]
fn a_short_name_finds_the_build_of_its_own_namespace() {
    for (owner, is_pulled) in [("shop", false), ("other", true)] {
        let mut cluster = Cluster::new();
        let mut built = Transaction::new(Timestamp(1), Vec::new());
        let tag = format!("gantry.local/{owner}/mine:1");
        point_tag(&cluster.state, &tag, &digest("1"), "an editor", &mut built);
        cluster.commit(&built);
        cluster.apply(&web("mine:1", PullPolicy::Missing));
        assert_eq!(cluster.pull().is_some(), is_pulled, "{owner}");
    }
}

#[test]
fn no_shared_tag_replaces_the_own_image_of_a_namespace() {
    const SHARED: &str = "docker.io/library/mine:1";
    let running = |cluster: &Cluster| cluster.service("web").spec.template.first().spec.image_digest.clone();
    for own in ["gantry.local/shop/mine:1", "gantry.local/shop/docker.io/library/mine:1"] {
        let mut cluster = Cluster::new();
        let mut built = Transaction::new(Timestamp(1), Vec::new());
        point_tag(&cluster.state, own, &digest("1"), "an editor", &mut built);
        cluster.commit(&built);

        let mut other = web("mine:1", PullPolicy::Missing);
        other.namespace = name("other");
        cluster.apply(&other);
        let waiting = cluster.state.service_named(&name("other"), &name("web"));
        let pull = Pull::of(&cluster.state, waiting.expect("it exists")).expect("the image is private");
        cluster.complete(&pull, "2");
        assert_eq!(cluster.tagged(SHARED), Some(digest("2")));

        cluster.apply(&web("mine:1", PullPolicy::Missing));
        assert_eq!(running(&cluster), Some(digest("1")), "{own}");

        // What an administrator's `apply` has built has the shared tag.
        cluster.apply(&web("mine:1", PullPolicy::Build));
        assert_eq!(running(&cluster), Some(digest("2")), "{own}");

        // The result of the namespace's own refresh lasts, and concerns no other namespace.
        cluster.apply(&web("mine:1", PullPolicy::Always));
        cluster.complete(&cluster.pull().expect("a refresh is due"), "3");
        cluster.apply(&web("mine:1", PullPolicy::Missing));
        assert_eq!(running(&cluster), Some(digest("3")), "{own}");
        assert_eq!(cluster.tagged(SHARED), Some(digest("2")));
    }
}

#[test]
fn project_files_must_be_an_image_of_the_cluster() {
    let cluster = Cluster::new();
    let check = |image: &str| {
        let mut spec = spec();
        spec.template.containers[0].spec.project_mounts.push(ProjectMount {
            source: "./site".to_string(),
            delivery: Delivery::Copy {
                image: image.to_string(),
                target: "/site".to_string(),
                read_only: true,
            },
        });
        let application = application(&[("web", spec)]);
        let decision = admission::apply(&cluster.state, &cluster.env, &application, false).expect("it is valid");
        check_project_files(&cluster.state, &decision.transaction).map_err(|error| error.code)
    };
    let stored = cluster.state.images().next().expect("the cluster has an image");
    assert_eq!(check(&stored.digest), Ok(()));
    assert_eq!(check(&digest("9")), Err(ErrorCode::NotFound));
}
