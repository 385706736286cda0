//! Cache key invalidation.

use gantry_dockerfile::{Inherited, Key, Operation, PlanOptions, ResolvedStage};
use gantry_model::Digest;

use super::{graph, image, last, options};

/// Returns the tree key after each layer, giving every input the same digest.
fn keys(stage: &ResolvedStage, content: u8) -> Vec<Key> {
    let mut tree = Key::scratch();
    let mut keys = Vec::new();
    for step in &stage.steps {
        let digests = vec![Digest::from_bytes([content; 32]); step.operation.inputs().len()];
        if let Some(layer) = step.operation.key(tree, &digests) {
            tree = tree.with_layer(layer);
            keys.push(tree);
        }
    }
    keys
}

fn keys_of(text: &str) -> Vec<Key> {
    keys(&last(text, options()), 1)
}

fn with_arg(name: &str, value: &str) -> PlanOptions {
    let mut options = options();
    options.build_args.insert(name.to_string(), value.to_string());
    options
}

#[test]
fn irrelevant_changes_keep_keys() {
    let plain = keys_of("FROM a\nRUN make  all\nCOPY a b /x/\nWORKDIR /y\n");
    for same in [
        "# comment\nFROM a\n\n# more\nrun make  all\ncopy a b /x/\nworkdir /y",
        "FROM a\nRUN make \\\n all\nCOPY [\"a\", \"b\", \"/x/\"]\nWORKDIR /y\n",
        "FROM a\nLABEL x=y\nRUN make  all\nEXPOSE 80\nCOPY a b /x/\nCMD [\"x\"]\nWORKDIR /y\n",
        "FROM a AS name\nRUN make  all\nCOPY ./a ./b /x/\nWORKDIR /y\n",
    ] {
        assert_eq!(keys_of(same), plain, "{same}");
    }
    let unused = last(
        "FROM a\nRUN make  all\nCOPY a b /x/\nWORKDIR /y\n",
        with_arg("OTHER", "1"),
    );
    assert_eq!(keys(&unused, 1), plain);
    let proxy = last(
        "FROM a\nRUN make  all\nCOPY a b /x/\nWORKDIR /y\n",
        with_arg("http_proxy", "x"),
    );
    assert_eq!(keys(&proxy, 1), plain);
    let Operation::Run(run) = &proxy.steps[0].operation else {
        panic!("RUN comes first")
    };
    assert_eq!(run.proxy["HTTP_PROXY"], "x");
    assert!(!proxy.steps[0].history.created_by.contains("proxy"));
}

#[test]
fn relevant_change_invalidates_its_step_and_later_ones() {
    let plain = keys_of("FROM a\nRUN one\nRUN two\nRUN three");
    for (changed, same) in [
        ("FROM a\nRUN one\nRUN 2\nRUN three", 1),
        ("FROM a\nRUN one\nENV A=1\nRUN two\nRUN three", 1),
        ("FROM a\nRUN one\nUSER x\nRUN two\nRUN three", 1),
        ("FROM a\nRUN one\nRUN two\nRUN --network=none three", 2),
        ("FROM a\nRUN one\nRUN two\nRUN --mount=type=cache,target=/c three", 2),
        ("FROM a\nSHELL [\"bash\", \"-c\"]\nRUN one\nRUN two\nRUN three", 0),
    ] {
        let keys = keys_of(changed);
        let unchanged = keys.iter().zip(&plain).take_while(|(new, old)| new == old).count();
        assert_eq!(unchanged, same, "{changed}");
        assert!(
            keys.iter().zip(&plain).skip(same).all(|(new, old)| new != old),
            "{changed}"
        );
    }
}

#[test]
fn copy_content_and_destination_affect_the_key() {
    let text = "FROM a\nCOPY x /x\nRUN make";
    let stage = last(text, options());
    let first = keys(&stage, 1);
    let two = keys(&stage, 2);
    assert!(first.iter().zip(&two).all(|(first_key, two)| first_key != two));
    for changed in [
        "FROM a\nCOPY x /y\nRUN make",
        "FROM a\nCOPY --chown=1 x /x\nRUN make",
        "FROM a\nCOPY --chmod=700 x /x\nRUN make",
        "FROM a\nCOPY x /x/\nRUN make",
    ] {
        assert_ne!(keys_of(changed), first, "{changed}");
    }
}

#[test]
fn argument_affects_keys_only_after_its_declaration() {
    let text = "FROM a\nRUN one\nARG V=1\nRUN two";
    let old = keys(&last(text, options()), 1);
    let new = keys(&last(text, with_arg("V", "2")), 1);
    assert_eq!(old[0], new[0]);
    assert_ne!(old[1], new[1]);
    assert_eq!(old, keys(&last(text, with_arg("V", "1")), 1));
}

#[test]
fn builder_arguments_match_buildkit() {
    let text = "FROM a\nRUN --mount=type=cache,target=/c make";
    let run = |options: PlanOptions| {
        let stage = last(text, options);
        let Operation::Run(run) = stage.steps[0].operation.clone() else {
            panic!("RUN comes first")
        };
        let gantry_dockerfile::Mount::Cache { id, .. } = &run.mounts[0] else {
            panic!("a cache")
        };
        (run.hostname, id.clone(), keys(&stage, 1))
    };
    let plain = run(options());
    let (hostname, id, keys) = run(with_arg("BUILDKIT_SANDBOX_HOSTNAME", "builder"));
    assert_eq!((hostname.as_deref(), &id), (Some("builder"), &plain.1));
    assert_ne!(keys, plain.2);
    let (hostname, id, _) = run(with_arg("BUILDKIT_CACHE_MOUNT_NS", "nightly"));
    assert_eq!((hostname, id.as_str()), (None, "nightly//c"));
}

#[test]
fn linked_layer_key_is_independent_of_the_base() {
    let layer = |parent: Key, text: &str| {
        let stage = last(text, options());
        stage.steps[0]
            .operation
            .key(parent, &[Digest::from_bytes([1; 32])])
            .expect("a layer")
    };
    let bases = [Key::scratch(), Key::image(Digest::from_bytes([7; 32]))];
    let linked = bases.map(|base| layer(base, "FROM a\nCOPY --link x /x"));
    assert_eq!(linked[0], linked[1]);
    let plain = bases.map(|base| layer(base, "FROM a\nCOPY x /x"));
    assert_ne!(plain[0], plain[1]);
}

#[test]
fn base_triggers_run_first_and_add_stage_dependencies() {
    let graph = graph("FROM b AS tools\nFROM base\nRUN own", options());
    assert_eq!(graph.needed.len(), 1);
    let mut base = image(&[]);
    base.config.on_build = vec!["COPY --from=tools /t /t".into(), "RUN <<EOF\nhi\nEOF".into()];
    let stage = graph.resolve(graph.target, &base).expect("resolved");
    let titles: Vec<&str> = stage.steps.iter().map(|step| step.title.as_str()).collect();
    assert_eq!(
        titles,
        [
            "[stage-1 2/4] ONBUILD COPY --from=tools /t /t",
            "[stage-1 3/4] ONBUILD RUN <<EOF (hi)",
            "[stage-1 4/4] RUN own"
        ]
    );
    assert_eq!(stage.needs.iter().map(|id| id.0).collect::<Vec<_>>(), [0]);
    assert!(stage.config.on_build.is_empty());
    base.config.on_build = vec!["RNU x".into()];
    let errors = graph.resolve(graph.target, &base).expect_err("unknown instruction");
    assert_eq!(errors[0].span, Some(graph.stage(graph.target).span));
    assert!(graph.resolve(graph.target, &Inherited::default()).is_ok());
}

#[test]
fn add_hides_credentials_in_the_title_and_history() {
    let stage = last("FROM base\nADD http://me:secret@host/file /", options());
    let step = stage.steps.last().expect("a step");
    for text in [&step.title, &step.history.created_by] {
        assert!(text.contains("ADD http://xxxxx@host/file /"), "{text}");
    }
}
