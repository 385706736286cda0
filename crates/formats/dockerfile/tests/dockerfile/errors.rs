//! Messages, locations and hints of Dockerfile errors.

use gantry_dockerfile::{Diagnostic, Inherited, PlanOptions, parse, plan};

use super::options;

/// Returns the errors of the first phase that fails.
fn errors(text: &str, options: PlanOptions) -> Vec<Diagnostic> {
    let dockerfile = match parse(text) {
        Ok(dockerfile) => dockerfile,
        Err(errors) => return errors,
    };
    let graph = match plan(&dockerfile, options) {
        Ok(graph) => graph,
        Err(errors) => return errors,
    };
    let mut found = Vec::new();
    for stage in &graph.stages {
        found.extend(
            graph
                .resolve(stage.id, &Inherited::default())
                .err()
                .into_iter()
                .flatten(),
        );
    }
    found
}

#[test]
fn errors_have_a_message_location_and_hint() {
    // Dockerfile, line:column of the first error, message fragment, hint fragment.
    for (text, location, message, help) in [
        ("", "", "no instructions", "FROM IMAGE"),
        ("# only a comment", "", "no instructions", "FROM IMAGE"),
        ("ARG A=1", "1:1", "no FROM", "FROM IMAGE"),
        ("RUN x\nFROM a", "1:1", "before the first FROM", "ARG"),
        (
            "FROM a\nRNU make",
            "2:1",
            "unknown instruction 'RNU'",
            "did you mean 'RUN'?",
        ),
        ("FROM a\n  COPPY a b", "2:3", "'COPPY'", "'COPY'"),
        ("FROM a\nhello world", "2:1", "'hello'", ""),
        ("FROM", "1:1", "FROM requires", "FROM IMAGE AS NAME"),
        ("FROM a b c", "1:1", "FROM requires", ""),
        ("FROM a AS 1st", "1:11", "invalid stage name", "letter"),
        (
            "FROM --platfrom=x a",
            "1:6",
            "unknown FROM flag --platfrom",
            "did you mean --platform?",
        ),
        ("FROM a\nCOPY --form=b c d", "2:6", "unknown COPY flag --form", "--from"),
        ("FROM a\nRUN --mount true", "2:5", "requires a value", "--mount=VALUE"),
        ("FROM a\nCOPY --link=maybe a b", "2:6", "expected true or false", ""),
        ("FROM a\nCOPY --chown=a --chown=b c d", "2:16", "duplicate flag", ""),
        ("FROM a\nCOPY a", "2:1", "no destination", "COPY SOURCE DESTINATION"),
        ("FROM a\nCOPY a b c", "2:10", "directory", "c/"),
        ("FROM a\nCOPY --chmod=9 a b", "2:6", "invalid mode '9'", "octal"),
        ("FROM a\nCOPY https://x.y/z /", "2:6", "cannot be a URL", "ADD"),
        ("FROM a\nCOPY <<EOF /x\nbody", "2:6", "missing delimiter 'EOF'", "EOF"),
        ("FROM a\nCOPY x <<EOF\nEOF\n", "2:8", "cannot be the destination", ""),
        ("FROM a\nADD --checksum=sha256:1 a b", "2:5", "--checksum requires", ""),
        (
            "FROM a\nADD --checksum=md5:1 https://x.y/z b",
            "2:5",
            "invalid image",
            "",
        ),
        ("FROM a\nENV", "2:1", "requires a name and a value", "ENV NAME=VALUE"),
        ("FROM a\nENV A", "2:1", "no value", "ENV A=VALUE"),
        ("FROM a\nENV A=1 B", "2:9", "missing '=' in 'B'", "quote values"),
        ("FROM a\nENV =1", "2:5", "name before '='", ""),
        ("FROM a\nENV A='x", "2:5", "unterminated single quote", ""),
        ("FROM a\nENV A=${B", "2:5", "missing '}'", ""),
        ("FROM a\nENV A=${}", "2:5", "missing variable name", ""),
        ("FROM a\nENV A=${B^}", "2:5", "unsupported modifier", ""),
        ("FROM a\nENV A=${B:?\"set B\"}", "2:5", "B: set B", ""),
        ("FROM a\nWORKDIR", "2:1", "requires an argument", "WORKDIR /path"),
        ("FROM a\nEXPOSE 80/http", "2:8", "invalid protocol", "EXPOSE"),
        ("FROM a\nEXPOSE 99999", "2:8", "invalid port", ""),
        ("FROM a\nSTOPSIGNAL SIGTREM", "2:12", "invalid signal", "'SIGTERM'"),
        ("FROM a\nSHELL bash", "2:1", "JSON array", "SHELL ["),
        ("FROM a\nCMD [1, 2]", "2:5", "only strings", "double quotes"),
        ("FROM a\nVOLUME [\"\"]", "2:8", "empty", ""),
        ("FROM a\nHEALTHCHECK CURL x", "2:13", "CMD or NONE", ""),
        (
            "FROM a\nHEALTHCHECK --interval=5 CMD x",
            "2:13",
            "invalid duration",
            "30s",
        ),
        ("FROM a\nHEALTHCHECK --retries=-1 CMD x", "2:13", "--retries=-1", ""),
        ("FROM a\nONBUILD", "2:1", "requires an instruction", ""),
        ("FROM a\nONBUILD FROM b", "2:9", "not allowed as an ONBUILD trigger", ""),
        (
            "FROM a\nONBUILD ONBUILD RUN b",
            "2:9",
            "not allowed as an ONBUILD trigger",
            "",
        ),
        (
            "FROM a\nRUN --network=bridge x",
            "2:5",
            "invalid RUN network mode",
            "host",
        ),
        (
            "FROM a\nRUN --mount=type=bnd,target=/x y",
            "2:5",
            "unknown mount type",
            "'bind'",
        ),
        (
            "FROM a\nRUN --mount=type=cache y",
            "2:5",
            "requires a target",
            "target=",
        ),
        ("FROM a\nRUN --mount=type=bind,target=/ y", "2:5", "root", ""),
        (
            "FROM a\nRUN --mount=type=cache,targt=/x y",
            "2:5",
            "unknown mount option 'targt'",
            "'target'",
        ),
        (
            "FROM a\nRUN --mount=type=tmpfs,target=/x,mode=1 y",
            "2:5",
            "not supported for tmpfs mounts",
            "",
        ),
        (
            "FROM a\nRUN --mount=from=$X,target=/x y",
            "2:5",
            "expansion is not supported",
            "FROM",
        ),
        (
            "FROM a\nCOPY --from=$X a b",
            "2:6",
            "expansion is not supported",
            "FROM",
        ),
        ("FROM $NOTHING", "1:6", "is empty", "ARG NOTHING"),
        ("ARG VERSION\nFROM $VERSON", "2:6", "is empty", "$VERSION"),
        ("FROM UPPER/Case", "1:6", "not an earlier stage", ""),
        ("FROM --platform=toaster a", "1:6", "invalid platform", ""),
        ("FROM a AS x\nCOPY --from=x a b", "2:6", "depends on itself", ""),
        (
            "FROM a AS x\nCOPY --from=y a b\nFROM a AS y",
            "2:6",
            "defined later, on line 3",
            "move 'y'",
        ),
        (
            "FROM a AS x\nCOPY --from=y a b\nFROM x AS y",
            "2:6",
            "circular dependency",
            "third stage",
        ),
        ("FROM a\nCOPY --from=1 a b", "2:6", "stage 1 does not precede", ""),
        (
            "FROM a AS build\nFROM b\nCOPY --from=Buil! a b",
            "3:6",
            "not an earlier stage",
            "'build'",
        ),
        ("# escape=x\nFROM a", "1:10", "invalid escape character", ""),
        ("# escape=`\n# escape=`\nFROM a", "2:10", "duplicate directive", ""),
        ("# check=colour=red\nFROM a", "1:9", "unknown check option", ""),
    ] {
        let found = errors(text, options());
        let first = found.first().unwrap_or_else(|| panic!("no error in {text:?}"));
        let at = first
            .span
            .map(|span| format!("{}:{}", span.line, span.column))
            .unwrap_or_default();
        assert_eq!(at, location, "{text:?}: {first}");
        assert!(first.message.contains(message), "{text:?}: {first}");
        assert!(
            first.help.as_deref().unwrap_or_default().contains(help),
            "{text:?}: {first}"
        );
    }
}

#[test]
fn reports_all_errors() {
    let found = errors("FROM a\nRNU x\nCOPY a\nENV\nRUN ok\nFROM a b", options());
    let lines: Vec<u32> = found
        .iter()
        .filter_map(|error| error.span)
        .map(|span| span.line)
        .collect();
    assert_eq!(lines, [2, 3, 4, 6]);
}

#[test]
fn unknown_target_lists_the_stages() {
    let mut invalid = options();
    invalid.target = Some("tset".to_string());
    let found = errors("FROM a AS build\nFROM a AS test", invalid.clone());
    assert_eq!(found[0].help.as_deref(), Some("did you mean 'test'?"));
    invalid.target = Some("deploy".to_string());
    let found = errors("FROM a AS build\nFROM a AS test", invalid);
    assert_eq!(found[0].help.as_deref(), Some("available stages: build, test"));
}

#[test]
fn api_error_includes_file_and_line() {
    let found = errors("FROM a\nRNU x", options());
    assert_eq!(
        found[0].to_api_error("Dockerfile").to_string(),
        "Dockerfile:2: unknown instruction 'RNU' (did you mean 'RUN'?)"
    );
}

#[test]
fn invalid_source_date_epoch_is_rejected() {
    let mut invalid = options();
    invalid
        .build_args
        .insert("SOURCE_DATE_EPOCH".to_string(), "yesterday".to_string());
    assert!(errors("FROM a", invalid)[0].message.contains("invalid timestamp"));
}
