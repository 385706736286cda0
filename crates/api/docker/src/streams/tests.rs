//! Logs, statistics and sessions against a fake engine. The black-box tests cover the rest with the docker CLI.

use bytes::Bytes;
use futures::{StreamExt, stream};
use gantry_model::ReplicaId;
use gantry_model::container::{Container, RunSpec};
use gantry_model::spec::ContainerSpec;
use gantry_proto::Convert;
use gantry_proto::api::{
    ContainerCounters, ContainerRequest, ContainerStats, LogRecord, LogsRequest, StandaloneContainer,
    StatsContainersReply, StatsContainersRequest,
};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use super::archive::go_mode;
use super::session::{Format, Input, Session, Stdin};
use crate::hijack::Output;
use crate::testing::FakeApi;

fn api(tty: bool) -> FakeApi {
    FakeApi::default().on("InspectContainer", move |_: ContainerRequest| {
        let spec = RunSpec::new(ContainerSpec {
            tty,
            ..ContainerSpec::default()
        });
        let container: StandaloneContainer =
            Container::new(ReplicaId(7), "web".into(), "alpha".into(), spec).to_proto();
        Ok(vec![container])
    })
}

async fn logs(tty: bool, query: &str) -> String {
    let api = api(tty).on("Logs", |request: LogsRequest| {
        assert_eq!(request.tail, -1);
        let record = |at_ns, stream, line: &'static str, partial| LogRecord {
            at_ns,
            stream,
            line: line.into(),
            partial,
            ..LogRecord::default()
        };
        Ok(vec![
            record(1_000_000_001, 1, "a", false),
            record(1_000_000_020, 2, "b", true),
        ])
    });
    let (status, body) = api.send(&format!("GET /containers/web/logs?{query}"), "").await;
    assert_eq!(status, 200, "{body}");
    body.as_str().unwrap().to_string()
}

#[tokio::test]
async fn logs_are_selected_and_framed() {
    let stdout = "\x01\0\0\0\0\0\0\x02a\n";
    let stderr = "\x02\0\0\0\0\0\0\x01b";
    assert_eq!(
        logs(false, "stdout=1&stderr=1&tail=-1&since=0").await,
        [stdout, stderr].concat()
    );
    assert_eq!(logs(false, "stderr=1&tail=all&since=-62135596800").await, stderr);
    assert_eq!(logs(false, "stdout=1&stderr=1&since=1.00000002").await, stderr);
    assert_eq!(logs(false, "stdout=1&stderr=1&until=1.000000019").await, stdout);
    assert_eq!(
        logs(true, "stdout=1&timestamps=1").await,
        "1970-01-01T00:00:01.000000001Z a\n"
    );
    for query in ["", "stdout=1&since=yesterday"] {
        assert_eq!(
            api(false)
                .send(&format!("GET /containers/web/logs?{query}"), "")
                .await
                .0,
            400
        );
    }
}

#[tokio::test]
async fn a_single_sample_has_the_previous_cpu_counters_unless_it_is_one_shot() {
    let api = api(false).on("StatsContainers", |_: StatsContainersRequest| {
        let reply = |second: u64| StatsContainersReply {
            items: vec![ContainerStats {
                at_ms: second * 1000,
                cpu_usage_us: second,
                ..ContainerStats::default()
            }],
            counters: [(String::new(), ContainerCounters::default())].into(),
        };
        Ok(vec![reply(1), reply(2), reply(3)])
    });
    for (query, previous, current) in [("stream=0", 1000, 2000), ("stream=0&one-shot=1", 0, 1000)] {
        let (_, sample) = api.send(&format!("GET /containers/web/stats?{query}"), "").await;
        let usage = ["precpu_stats", "cpu_stats"].map(|field| sample[field]["cpu_usage"]["total_usage"].clone());
        assert_eq!(usage, [json!(previous), json!(current)], "{query}");
        assert_eq!(sample["name"], "/web");
    }
}

/// Runs a session whose process prints `bye` once its input has ended. Returns that input.
async fn converse(stdin: Stdin, typed: &[u8]) -> Vec<Input> {
    let (mut client, connection) = tokio::io::duplex(64);
    let (inputs, mut received) = mpsc::channel(1);
    let (report, reported) = tokio::sync::oneshot::channel();
    let process = async move {
        let both = vec![received.recv().await.unwrap(), received.recv().await.unwrap()];
        report.send(both).unwrap();
        Ok((Output::Stdout, Bytes::from("bye")))
    };
    let session = Session {
        inputs,
        message: std::convert::identity,
        stdin: Some(stdin),
        outputs: stream::once(process).boxed(),
        format: Format {
            is_raw: true,
            stdout: true,
            stderr: true,
        },
    };
    client.write_all(typed).await.unwrap();
    client.shutdown().await.unwrap();
    session.run(Box::new(connection)).await;
    let mut output = String::new();
    client.read_to_string(&mut output).await.unwrap();
    assert_eq!(output, "bye");
    reported.await.unwrap()
}

#[tokio::test]
async fn output_continues_after_the_input_has_ended() {
    let piped = converse(Stdin::pipe(Input::Close), b"a\x10\x11").await;
    assert_eq!(piped, [Input::Data("a\x10\x11".into()), Input::Close]);
    let typed = converse(Stdin::terminal("ctrl-x").unwrap(), b"a\x18b").await;
    assert_eq!(typed, [Input::Data("a".into()), Input::Detach]);
}

#[test]
fn modes_are_those_of_go() {
    let modes = [0o100_644, 0o040_755, 0o120_777, 0o104_755, 0o041_777].map(go_mode);
    assert_eq!(
        modes,
        [0o644, 2_147_484_141, 134_218_239, (1 << 23) + 0o755, 2_148_532_735]
    );
}
