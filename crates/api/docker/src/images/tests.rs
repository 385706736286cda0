//! Requests for images against a fake engine.

use gantry_model::ApiError;
use gantry_proto::api::{
    CommitContainerRequest, Empty, ImageInfo, ImportImageReply, ListLocalImagesReply, LocalImage, PullImageRequest,
    RemoveImageReply, RemoveImageRequest, TransferProgress,
};
use serde_json::{Value, json};

use crate::testing::FakeApi;

fn api() -> FakeApi {
    let image = |digest: &str, id: &str, names: &[&str]| LocalImage {
        digest: digest.to_string(),
        config_digest: id.to_string(),
        references: names.iter().map(|name| format!("docker.io/{name}")).collect(),
        is_pinned: id == "pinned",
        ..LocalImage::default()
    };
    let items = vec![
        image("plain", "web", &["library/web:1"]),
        image("compressed", "web", &["shop/web:2"]),
        image("third", "dangling", &[]),
        image("fourth", "pinned", &[]),
    ];
    FakeApi::default().on("ListImages", move |_: Empty| {
        Ok(vec![ListLocalImagesReply { items: items.clone() }])
    })
}

#[tokio::test]
async fn filters_select_images_and_their_names() {
    for (name, value, expected) in [
        ("dangling", "true", json!([["dangling", []]])),
        ("dangling", "false", json!([["web", ["shop/web:2", "web:1"]]])),
        ("reference", "web", json!([["web", ["web:1"]]])),
        ("reference", "*/w?b:[1-2]", json!([["web", ["shop/web:2"]]])),
        ("reference", "we", json!([])),
    ] {
        let filters: String =
            url::form_urlencoded::byte_serialize(json!({name: [value]}).to_string().as_bytes()).collect();
        let (_, images) = api().send(&format!("GET /images/json?filters={filters}"), "").await;
        let found = images
            .as_array()
            .unwrap()
            .iter()
            .map(|image| json!([image["Id"], image["RepoTags"]]));
        assert_eq!(found.collect::<Value>(), expected, "{name}={value}");
    }
}

#[tokio::test]
async fn a_removal_reports_the_image_id() {
    let reply = RemoveImageReply {
        untagged: vec!["docker.io/library/web:1".to_string()],
        deleted: vec!["plain".to_string(), "compressed".to_string(), "index".to_string()],
    };
    let api = api().on("RemoveImage", move |_: RemoveImageRequest| Ok(vec![reply.clone()]));
    assert_eq!(
        api.send("DELETE /images/web:1", "").await,
        (200, json!([{"Untagged": "web:1"}, {"Deleted": "web"}]))
    );
}

#[tokio::test]
async fn the_tag_parameter_completes_the_name_of_a_pull() {
    let api = api().on("PullImage", |pull: PullImageRequest| {
        Err::<Vec<TransferProgress>, _>(ApiError::invalid("", format!("{} {}", pull.reference, pull.all_tags)))
    });
    let digest = format!("sha256:{}", "a".repeat(64));
    for (query, expected) in [
        (
            "localhost:5000/web".to_string(),
            "localhost:5000/web:latest true".to_string(),
        ),
        ("web:1".to_string(), "docker.io/library/web:1 false".to_string()),
        ("web:1&tag=2".to_string(), "docker.io/library/web:2 false".to_string()),
        (
            format!("web&tag={digest}"),
            format!("docker.io/library/web@{digest} false"),
        ),
    ] {
        assert_eq!(
            api.send(&format!("POST /images/create?fromImage={query}"), "").await.1["message"],
            expected
        );
    }
}

#[tokio::test]
async fn the_body_of_a_commit_precedes_its_changes() {
    let api = api().on("CommitContainer", |commit: CommitContainerRequest| {
        assert_eq!(
            commit.changes,
            [r#"CMD ["a b"]"#, r#"ENV "A=\"1\"""#, "USER 1", "EXPOSE 80"]
        );
        assert_eq!((commit.reference.as_str(), commit.pause), ("", true));
        let images = vec![ImageInfo {
            config_digest: "id".to_string(),
            ..ImageInfo::default()
        }];
        Ok(vec![ImportImageReply {
            images,
            node: String::new(),
        }])
    });
    let body = r#"{"Cmd": ["a b"], "Env": ["A=\"1\""], "Labels": null}"#;
    assert_eq!(
        api.send("POST /commit?container=web&changes=USER+1%0AEXPOSE+80", body)
            .await,
        (201, json!({"Id": "id"}))
    );
}
