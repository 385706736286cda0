//! Calls every method as every type of caller.
//!
//! The expectations are written from `docs/design/access-control.md` and share no code with the server's table. A call counts as
//! admitted unless it is denied: most requests name a missing object, so that their handler changes nothing.

use gantry_model::build::BuildRequest;
use gantry_proto::Convert;
use gantry_proto::METHOD_PATHS;
use gantry_proto::api::resource::Spec;
use gantry_proto::api::{self, Kind, TokenType};
use prost::Message;
use tonic::Code;

use crate::agent::{IMAGE, IMAGE_DIGEST};
use crate::client::{binding, deletion, dry_run, is_denial, resource, role, strings, user};
use crate::servers::Cluster;
use crate::service_resources::service;
use crate::services::{application, request, with_agents};

/// The namespace of all namespaced requests.
const SHOP: &str = "shop";

/// The name of no object.
const MISSING: &str = "missing";

/// A set of callers, with one bit for each.
type Callers = u16;

const ANONYMOUS: Callers = 1;
const FORGED_TOKEN: Callers = 1 << 1;
const NODE: Callers = 1 << 2;
const UNBOUND: Callers = 1 << 3;
/// An admin of another namespace.
const OUTSIDER: Callers = 1 << 4;
const VIEW: Callers = 1 << 5;
const EDIT: Callers = 1 << 6;
/// A bearer token of [`EDIT`].
const EDIT_TOKEN: Callers = 1 << 7;
const ADMIN: Callers = 1 << 8;
const CLUSTER_VIEW: Callers = 1 << 9;
const CLUSTER_EDIT: Callers = 1 << 10;
const CLUSTER_ADMIN: Callers = 1 << 11;
/// The identity of `cluster init`.
const MASTER: Callers = 1 << 12;

const NONE: Callers = 0;
const CLUSTER_ADMINS: Callers = CLUSTER_ADMIN | MASTER;
const CLUSTER_EDITORS: Callers = CLUSTER_ADMINS | CLUSTER_EDIT;
const CLUSTER_VIEWERS: Callers = CLUSTER_EDITORS | CLUSTER_VIEW;
const ADMINS: Callers = CLUSTER_ADMINS | ADMIN;
const EDITORS: Callers = CLUSTER_EDITORS | ADMIN | EDIT | EDIT_TOKEN;
const VIEWERS: Callers = EDITORS | CLUSTER_VIEW | VIEW;
const ANY_EDITOR: Callers = EDITORS | OUTSIDER;
const ANY_VIEWER: Callers = VIEWERS | OUTSIDER;
const AUTHENTICATED: Callers = ANY_VIEWER | UNBOUND | NODE;
const ALL: Callers = AUTHENTICATED | ANONYMOUS | FORGED_TOKEN;

/// Builds a message from string or other fields, with defaults for the rest.
macro_rules! message {
    ($type:ty { $($field:ident: $value:expr),* $(,)? }) => {{
        let mut message = <$type>::default();
        $(set(&mut message.$field, $value);)*
        message
    }};
}

fn set<T>(field: &mut T, value: impl Into<T>) {
    *field = value.into();
}

struct Row {
    path: String,
    message: Vec<u8>,
    description: String,
    admitted: Callers,
}

#[derive(Default)]
struct Table {
    service: &'static str,
    rows: Vec<Row>,
}

impl Table {
    /// Adds a row for each of the space-separated methods of the current service.
    fn add(&mut self, methods: &str, admitted: Callers, message: impl Message + std::fmt::Debug) {
        self.rows.extend(methods.split_whitespace().map(|method| Row {
            path: format!("/{}/{method}", self.service),
            message: message.encode_to_vec(),
            description: format!("{message:?}").chars().take(200).collect(),
            admitted,
        }));
    }

    /// Like [`Self::add`], with an empty message, which is valid for every type.
    fn add_empty(&mut self, methods: &str, admitted: Callers) {
        self.add(methods, admitted, api::Empty {});
    }
}

fn rows() -> Vec<Row> {
    let mut table = Table::default();
    for section in [
        members,
        discovery,
        access,
        resources,
        reads,
        summaries,
        workloads,
        usage,
        administration,
        images,
        nodes,
    ] {
        section(&mut table);
    }
    table.rows
}

fn members(table: &mut Table) {
    table.service = "gantry.api.v1.Enrollment";
    table.add_empty("Enroll", ALL);
    table.add_empty("Renew", AUTHENTICATED & !EDIT_TOKEN);
    table.service = "gantry.api.v1.Keys";
    table.add_empty("SyncTrust", AUTHENTICATED & !EDIT_TOKEN);
    table.add_empty("GetServerKeys", NONE);
    table.add_empty(
        "ListServerKeys RotateDataKeys GetUnlockKey GetCa RotateCa",
        CLUSTER_ADMINS,
    );
    table.service = "gantry.internal.v1.Raft";
    table.add_empty(
        "Append StreamAppends Vote InstallSnapshot TransferLeader Propose ReadIndex ChangeMembers Announce ExchangeWatches \
         AwaitWatch StateChecksum ReportMinority ObjectHashes",
        NONE,
    );
    table.service = "gantry.internal.v1.Recovery";
    table.add_empty("Announce", NONE);
    table.service = "gantry.internal.v1.Relay";
    table.add_empty("Open", NONE);
    table.service = "gantry.internal.v1.ReverseTunnels";
    table.add_empty("RequestTunnel", NONE);
    table.add_empty("Offer Forward", NODE);
    table.service = "gantry.internal.v1.Session";
    table.add_empty(
        "Open Ping LocateImage AuthorizeFetch RecordImages SyncImageNames AuthorizeScrape ListPods GetRevisions IssuePodToken PullAtStart AdmitBuild \
         AdmitImage RecordBuild \
        GetCsiCredentials ListAttachableNetworks",
        NODE,
    );
}

fn discovery(table: &mut Table) {
    table.service = "grpc.health.v1.Health";
    table.add_empty("Check Watch", ALL);
    table.service = "grpc.reflection.v1.ServerReflection";
    table.add_empty("ServerReflectionInfo", AUTHENTICATED);
    table.service = "grpc.reflection.v1alpha.ServerReflection";
    table.add_empty("ServerReflectionInfo", AUTHENTICATED);
}

fn access(table: &mut Table) {
    table.service = "gantry.api.v1.Ci";
    table.add_empty("AddCiRule ListCiRules RemoveCiRule", CLUSTER_ADMINS);
    table.add_empty("ExchangeCiToken", ALL);
    table.add_empty("OpenPreview ClosePreview", AUTHENTICATED & !NODE);
    table.add(
        "ClosePreview",
        CLUSTER_ADMINS,
        message!(api::ClosePreviewRequest { namespace: MISSING }),
    );
    table.add(
        "OpenPreview",
        CLUSTER_ADMINS,
        message!(api::OpenPreviewRequest { namespace: "default" }),
    );
    table.service = "gantry.api.v1.Access";
    table.add_empty("WhoAmI", AUTHENTICATED);
    for (user, admitted) in [("", AUTHENTICATED & !NODE), (MISSING, CLUSTER_ADMINS)] {
        let review = message!(api::ReviewAccessRequest {
            verb: "get",
            resource: "services",
            user: user
        });
        table.add("ReviewAccess", admitted, review);
    }
    for (token_type, admitted) in [
        (TokenType::Bearer, CLUSTER_ADMINS | EDIT),
        (TokenType::Join, CLUSTER_ADMINS),
    ] {
        let token = message!(api::CreateTokenRequest {
            user: "edit",
            token_type: token_type
        });
        table.add("CreateToken", admitted, token);
    }
    table.add(
        "ListAuditRecords",
        ADMINS,
        message!(api::ListAuditRecordsRequest { namespace: SHOP }),
    );
    table.add_empty("ListAuditRecords", CLUSTER_ADMINS);
    table.add_empty("ListUsers BindRole", CLUSTER_ADMINS);
    table.add("BindRole", ADMINS, message!(api::BindRoleRequest { namespace: SHOP }));
}

fn resources(table: &mut Table) {
    table.service = "gantry.api.v1.Resources";
    for (kind, namespace, readers, writers) in [
        (Kind::Role, SHOP, ADMINS, ADMINS),
        (Kind::RoleBinding, SHOP, ADMINS, ADMINS),
        (Kind::Frontend, SHOP, VIEWERS, EDITORS),
        (Kind::Route, SHOP, VIEWERS, EDITORS),
        (Kind::Gateway, SHOP, VIEWERS, ADMINS),
        (Kind::Frontend, "", CLUSTER_VIEWERS, CLUSTER_EDITORS),
        (Kind::Role, "", CLUSTER_ADMINS, CLUSTER_ADMINS),
        (Kind::RoleBinding, "", CLUSTER_ADMINS, CLUSTER_ADMINS),
        (Kind::User, "", CLUSTER_ADMINS, CLUSTER_ADMINS),
        (Kind::AccessToken, "", CLUSTER_ADMINS, CLUSTER_ADMINS),
        (Kind::Namespace, "", CLUSTER_VIEWERS, CLUSTER_ADMINS),
        (Kind::Config, SHOP, VIEWERS, EDITORS),
        (Kind::Config, "", CLUSTER_VIEWERS, CLUSTER_EDITORS),
        (Kind::Secret, SHOP, EDITORS, EDITORS),
        (Kind::Secret, "", CLUSTER_EDITORS, CLUSTER_EDITORS),
        (Kind::Volume, SHOP, VIEWERS, CLUSTER_ADMINS),
        // A namespace in the request does not make a cluster-scoped kind namespaced.
        (Kind::Network, SHOP, CLUSTER_VIEWERS, CLUSTER_ADMINS),
        (Kind::Service, SHOP, VIEWERS, EDITORS),
        (Kind::Service, "", CLUSTER_VIEWERS, CLUSTER_EDITORS),
    ] {
        table.add(
            "Get",
            readers,
            message!(api::GetRequest {
                kind: kind,
                namespace: namespace,
                name: MISSING
            }),
        );
        table.add(
            "List",
            readers,
            message!(api::ListRequest {
                kind: kind,
                namespace: namespace
            }),
        );
        table.add(
            "Watch",
            readers,
            message!(api::WatchRequest {
                kind: kind,
                namespace: namespace
            }),
        );
        table.add("Delete", writers, deletion(kind, namespace, MISSING));
    }
    table.add(
        "Get",
        VIEWERS,
        message!(api::GetRequest {
            kind: Kind::Namespace,
            name: SHOP
        }),
    );
    for (kind, namespace, readers) in [
        (Kind::Replica, SHOP, VIEWERS),
        (Kind::Replica, "", CLUSTER_VIEWERS),
        (Kind::Revision, SHOP, VIEWERS),
        (Kind::Revision, "", CLUSTER_VIEWERS),
        (Kind::Node, "", ANY_VIEWER),
    ] {
        // The requests of these methods start with the same two fields.
        let request = message!(api::ListRequest {
            kind: kind,
            namespace: namespace
        });
        table.add("Get List Watch", readers, request);
    }
    for kind in [Kind::Config, Kind::Secret] {
        let request = message!(api::UpdateDataRequest {
            kind: kind,
            namespace: SHOP,
            name: MISSING
        });
        table.add("UpdateData", EDITORS, request);
    }
    table.add("Delete", CLUSTER_ADMINS, deletion(Kind::Namespace, "", SHOP));
    for (written, admitted) in [
        (role(SHOP, MISSING, &["get"], &["services"]), ADMINS),
        (binding(SHOP, MISSING, "view", &["view"]), ADMINS),
        (role("", MISSING, &["get"], &["services"]), CLUSTER_ADMINS),
        (binding("", MISSING, "view", &["view"]), CLUSTER_ADMINS),
        (user(MISSING), CLUSTER_ADMINS),
        (resource(SHOP, MISSING, Spec::Config(Default::default())), EDITORS),
        (resource(SHOP, MISSING, Spec::Secret(Default::default())), EDITORS),
        (resource("", MISSING, Spec::Network(Default::default())), CLUSTER_ADMINS),
        (service(SHOP, MISSING, 0), EDITORS),
        (
            resource(SHOP, MISSING, Spec::Frontend(api::Frontend::default())),
            EDITORS,
        ),
        (resource(SHOP, MISSING, Spec::Route(api::Route::default())), EDITORS),
        (resource(SHOP, MISSING, Spec::Gateway(api::Gateway::default())), ADMINS),
        (
            resource("", SHOP, Spec::Namespace(api::Namespace::default())),
            CLUSTER_ADMINS,
        ),
    ] {
        table.add("Create Update", admitted, dry_run(written));
    }
}

fn reads(table: &mut Table) {
    table.service = "gantry.api.v1.Cluster";
    table.add_empty("ClusterStatus GetClusterConfig ListImages WatchWorkloads", ANY_VIEWER);
    table.add_empty("ListTokens ListRegistryTokens ListIdentities", CLUSTER_ADMINS);
    // The first field of each of these requests is the namespace.
    let methods = "ListNamespaces ListProjectDirectories FindReplicas ListEvents WatchEvents";
    table.add(methods, VIEWERS, message!(api::EventsRequest { namespace: SHOP }));
    table.add_empty(methods, CLUSTER_VIEWERS);
}

fn summaries(table: &mut Table) {
    table.service = "gantry.api.v1.Summaries";
    table.add_empty("WatchOverview WatchNodes WatchNode WatchImages WatchUrl", ANY_VIEWER);
    // The first field of each of these requests is the namespace.
    let in_shop = message!(api::SummariesRequest { namespace: SHOP });
    let lists = "WatchApplications WatchServices WatchReplicas WatchVolumes WatchRoutes WatchConfigs \
                 WatchEventSummaries";
    table.add(lists, VIEWERS, in_shop.clone());
    table.add_empty(lists, ANY_VIEWER);
    table.add("WatchSecrets", EDITORS, in_shop.clone());
    table.add_empty("WatchSecrets", ANY_EDITOR);
    table.add("WatchService GetRevisionText", VIEWERS, in_shop);
    table.add_empty("WatchService GetRevisionText", CLUSTER_VIEWERS);
}

fn workloads(table: &mut Table) {
    table.service = "gantry.api.v1.Cluster";
    let apply = request(&application(0, "app:v1"));
    let plan = message!(api::PlanRequest {
        application: apply.application.clone()
    });
    let without_nodes = api::PlanRequest {
        without_nodes: strings(&[MISSING]),
        ..plan.clone()
    };
    table.add("Apply", EDITORS, apply);
    table.add(
        "Delete",
        EDITORS,
        message!(api::DeleteServicesRequest {
            namespace: SHOP,
            services: strings(&[MISSING])
        }),
    );
    table.add(
        "Delete",
        CLUSTER_ADMINS,
        message!(api::DeleteServicesRequest {
            namespace: SHOP,
            services: strings(&[MISSING]),
            volumes: true
        }),
    );
    table.add(
        "StopServices StartServices RestartServices",
        EDITORS,
        message!(api::ServicesRequest {
            namespace: SHOP,
            services: strings(&[MISSING])
        }),
    );
    table.add(
        "ListReleases",
        VIEWERS,
        message!(api::ListReleasesRequest { namespace: SHOP }),
    );
    let rollback = message!(api::RollbackProjectRequest {
        namespace: SHOP,
        release: u32::MAX
    });
    table.add("RollbackProject", EDITORS, rollback);
    table.add("Plan", EDITORS, plan);
    table.add("Plan", CLUSTER_EDITORS, without_nodes);
    table.add(
        "Explain",
        CLUSTER_VIEWERS,
        message!(api::ExplainRequest {
            namespace: SHOP,
            node: MISSING
        }),
    );
    for (namespace, name, viewers, editors) in [
        (SHOP, MISSING, VIEWERS, EDITORS),
        ("", MISSING, CLUSTER_VIEWERS, CLUSTER_EDITORS),
        // A qualified name overrides the namespace field.
        ("other", "shop/missing", VIEWERS, EDITORS),
    ] {
        let find = message!(api::FindReplicasRequest {
            namespace: namespace,
            name: name
        });
        table.add("FindReplicas", viewers, find);
        // The requests of these methods start with the same two fields.
        let methods = "ScaleService UpdateService RollbackService RestartService ControlReplica ControlRollout ControlCronJob \
            BackUpVolume CancelVolumeBackup ListVolumeSnapshots";
        table.add(
            methods,
            editors,
            message!(api::ServiceRequest {
                namespace: namespace,
                service: name
            }),
        );
        table.add(
            "Explain",
            viewers,
            message!(api::ExplainRequest {
                namespace: namespace,
                object: name
            }),
        );
        table.add(
            "Logs",
            viewers,
            message!(api::LogsRequest {
                namespace: namespace,
                replica: name
            }),
        );
        let start = message!(api::PortForwardStart {
            namespace: namespace,
            replica: name
        });
        let input = api::port_forward_input::Input::Start(start);
        table.add("PortForward", editors, message!(api::PortForwardInput { input: input }));
        let start = message!(api::ExecStart {
            namespace: namespace,
            replica: name
        });
        table.add(
            "Exec",
            editors,
            message!(api::ExecInput {
                input: api::exec_input::Input::Start(start)
            }),
        );
    }
}

fn usage(table: &mut Table) {
    table.service = "gantry.api.v1.Cluster";
    // A reference is authorized for the namespace that it is looked up in.
    table.add(
        "Logs",
        CLUSTER_VIEWERS,
        message!(api::LogsRequest {
            replica: "shop/other/web",
            history: true
        }),
    );
    table.add_empty("PurgeLogs", CLUSTER_EDITORS);
    table.add(
        "PurgeLogs",
        EDITORS,
        message!(api::PurgeLogsRequest { namespace: SHOP }),
    );
    table.service = "gantry.api.v1.Capacity";
    table.add_empty("PlanConsolidation Consolidate CancelConsolidation", CLUSTER_ADMINS);
    table.add_empty("GetAdvice", CLUSTER_VIEWERS);
    table.add("GetAdvice", VIEWERS, message!(api::AdviceRequest { namespace: SHOP }));
    table.service = "gantry.api.v1.Usage";
    table.add_empty(
        "GetResourceHistory GetTrafficHistory GetRequestStatistics ListNodeUsage",
        CLUSTER_VIEWERS,
    );
    table.add_empty("ListProblems", ANY_VIEWER);
    table.add(
        "ListProblems",
        VIEWERS,
        message!(api::ListProblemsRequest { namespace: SHOP }),
    );
    table.add(
        "GetRequestStatistics",
        VIEWERS,
        message!(api::TrafficHistoryRequest { namespace: SHOP }),
    );
    for (node, admitted) in [("", VIEWERS), (MISSING, CLUSTER_VIEWERS)] {
        let request = message!(api::ResourceHistoryRequest {
            namespace: SHOP,
            service: MISSING,
            node: node
        });
        table.add("GetResourceHistory", admitted, request);
    }
    table.add(
        "GetTrafficHistory",
        VIEWERS,
        message!(api::TrafficHistoryRequest { namespace: SHOP }),
    );
}

fn administration(table: &mut Table) {
    table.service = "gantry.api.v1.SignIn";
    table.add_empty("ListSignInOptions StartSignIn FinishSignIn SignOut", ALL);
    table.add_empty("CertifySession", AUTHENTICATED & !NODE);
    table.add_empty(
        "SetProvider ListProviders RemoveProvider ListSessions RevokeSessions",
        CLUSTER_ADMINS,
    );
    table.service = "gantry.api.v1.Notifications";
    table.add_empty("AddChannel ListChannels RemoveChannel TestChannel", CLUSTER_ADMINS);
    table.service = "gantry.api.v1.Backups";
    table.add_empty("Create Confirm Resume", CLUSTER_ADMINS);
    table.service = "gantry.api.v1.Cluster";
    table.add_empty(
        "UpdateCluster CheckSignatures ChangeServer CreateToken CreateRegistryToken",
        CLUSTER_ADMINS,
    );
    table.add_empty("ListMachinePools", CLUSTER_VIEWERS);
    // The first field of each of these requests is a name.
    table.add(
        "GetVolumeMove",
        CLUSTER_VIEWERS,
        message!(api::GetVolumeMoveRequest { id: MISSING }),
    );
    let own_move = message!(api::GetVolumeMoveRequest {
        id: MISSING,
        namespace: SHOP
    });
    table.add("GetVolumeMove", VIEWERS, own_move);
    for (volume, source, admitted) in [
        (MISSING, MISSING, EDITORS),
        ("elsewhere/missing", MISSING, CLUSTER_EDITORS),
        (MISSING, "elsewhere/missing", CLUSTER_EDITORS),
    ] {
        let request = message!(api::CloneVolumeRequest {
            namespace: SHOP,
            volume: volume,
            source_namespace: SHOP,
            source_volume: source
        });
        table.add("CloneVolume", admitted, request);
    }
    let methods = "MoveVolume AdoptVolume CancelVolumeMove RestoreVolume PromoteVolume UpdateNode RemoveNode RevokeTokens \
        RevokeRegistryToken RevokeIdentity";
    table.add(methods, CLUSTER_ADMINS, message!(api::VolumeRequest { name: MISSING }));
}

fn images(table: &mut Table) {
    table.service = "gantry.api.v1.Cluster";
    table.add_empty("ExportImage RemoveImage", CLUSTER_EDITORS);
    for (untagged, admitted) in [(true, ANY_EDITOR), (false, CLUSTER_EDITORS)] {
        let start = message!(api::ImportImageStart {
            format: api::import_image_start::Format::Archive,
            untagged: untagged
        });
        let chunk = api::import_image_chunk::Chunk::Start(start);
        table.add(
            "ImportImage",
            admitted,
            message!(api::ImportImageChunk { chunk: chunk }),
        );
    }
    let own = "gantry.local/shop/app:v1";
    for (image, admitted) in [
        ("gantry.local/shop/missing:v1", EDITORS),
        ("missing:v1", CLUSTER_EDITORS),
    ] {
        table.add(
            "RemoveImage",
            admitted,
            message!(api::RemoveImageRequest { image: image }),
        );
    }
    for (references, only_new, admitted) in [
        (vec![own], false, EDITORS),
        (vec![own], true, EDITORS),
        (vec![own, IMAGE], false, CLUSTER_EDITORS),
        (vec![IMAGE], false, CLUSTER_EDITORS),
        (vec![IMAGE], true, CLUSTER_EDITORS),
    ] {
        let tag = |reference: &str| {
            message!(api::NamedImage {
                reference: reference,
                digest: IMAGE_DIGEST
            })
        };
        let tags = references.into_iter().map(tag).collect();
        table.add(
            "SetTags",
            admitted,
            api::SetTagsRequest {
                tags,
                only_new,
                pulled: None,
            },
        );
    }

    table.service = "gantry.api.v1.Engine";
    for reference in [IMAGE, own] {
        let pull = message!(api::PullImageRequest { reference: reference });
        table.add("PullImage", CLUSTER_EDITORS, pull);
    }
    for (tags, privileged, admitted) in [
        (vec![own], false, EDITORS),
        (vec![own, IMAGE], false, CLUSTER_EDITORS),
        (vec![], false, CLUSTER_EDITORS),
        (vec![own], true, CLUSTER_ADMINS),
    ] {
        let mut build = message!(BuildRequest { tags: strings(&tags) });
        build.spec.privileged = privileged;
        let start = api::build_input::Input::Start(build.to_proto());
        table.add("Build", admitted, message!(api::BuildInput { input: start }));
    }
}

fn nodes(table: &mut Table) {
    table.service = "gantry.api.v1.Cluster";
    table.add_empty("ListRecoverableVolumes UndeleteVolume DeleteCsiVolume", CLUSTER_ADMINS);
    table.service = "gantry.api.v1.Engine";
    let methods = "CreateContainer StartContainer StopContainer RestartContainer KillContainer PauseContainer UnpauseContainer \
        WaitContainer RemoveContainer RenameContainer ConnectNetwork DisconnectNetwork UpdateContainer ListContainers \
        InspectContainer PruneContainers WatchEvents ListVolumes CreateVolume InspectVolume RemoveVolume UndeleteVolume PruneVolumes \
        TopContainer StatsContainers DiffContainer CopyFrom CopyTo ExportContainer CommitContainer Attach PushImage ListImages \
        ListNetworks InspectNetwork CreateNetwork RemoveNetwork PruneNetworks \
        ImportImage ExportImage RemoveImage InspectRemoteImage CheckLogin \
        InspectImage ImageHistory TagImage PruneImages DiskUsage IngressReport VerifyImages PruneBuildCache Logs Exec \
        DescribeEngine SearchImages";
    table.add_empty(methods, CLUSTER_ADMINS);
    replica_access(table);
    table.service = "gantry.api.v1.Upgrade";
    table.add_empty("GetUpgradeStatus StartUpgrade", CLUSTER_ADMINS);
    table.service = "gantry.api.v1.Diagnostics";
    table.add_empty("Diagnose GetFindings", CLUSTER_ADMINS);
    table.service = "gantry.api.v1.Manifests";
    table.add_empty(
        "Check Plan Apply ListObjectTypes ListObjects GetObject EditObject",
        AUTHENTICATED & !NODE,
    );
    table.service = "gantry.internal.v1.NodeAgent";
    let methods = "ResolveTag ListTags GetMulticastUse ReadMetric CountClients SearchLogs PurgeLogs SumRequests GetHealthSigns \
        Logs Exec PortForward GetBlob ImportImage ExportImage RemoveImage BeginUpload WriteUpload UploadStatus CancelUpload \
        RetainBlob PutManifest PinImage UnpinImage Diagnose CheckIsolation SumUsage GetCurrentUsage DescribeMove PullVolume FreezeVolumes \
        AnnounceStop BackUpVolume CheckBackups CancelBackup RenameVolume ListSnapshots PrepareRestore FetchManifest HashBlob MakeDelta GetPeakUsage";
    table.add_empty(methods, NONE);
}

/// The calls of `Engine` that can be confined to a replica.
fn replica_access(table: &mut Table) {
    let id = gantry_model::ReplicaId(7);
    let qualified = format!("{SHOP}/{id}");
    for (replica, admitted) in [(qualified.clone(), EDITORS), (format!("/{id}"), CLUSTER_ADMINS)] {
        let container = format!("{replica}/proxy");
        let container = container.as_str();
        let request = message!(api::ContainerRequest { container: container });
        table.add(
            "TopContainer CopyFrom KillContainer PauseContainer StartContainer StopContainer",
            admitted,
            request,
        );
    }
    for (container, viewers, editors) in [
        (qualified.clone(), VIEWERS, EDITORS),
        // These may also denote a standalone container.
        (id.to_string(), CLUSTER_ADMINS, CLUSTER_ADMINS),
        (format!("/{id}"), CLUSTER_ADMINS, CLUSTER_ADMINS),
    ] {
        let container = container.as_str();
        let request = message!(api::ContainerRequest { container: container });
        table.add(
            "TopContainer CopyFrom RestartContainer KillContainer PauseContainer UnpauseContainer InspectContainer DiffContainer \
                ExportContainer StartContainer StopContainer CreateExec InspectExec ResizeTerminal StatPath",
            editors,
            request.clone(),
        );
        table.add("StatsContainers", viewers, request.clone());
        table.add("CommitContainer", CLUSTER_ADMINS, request);
        let input = api::copy_to_input::Input::Start(message!(api::CopyToStart { container: container }));
        table.add("CopyTo", editors, message!(api::CopyToInput { input: input }));
        for (run, admitted) in [(None, editors), (Some(api::RunSpec::default()), CLUSTER_ADMINS)] {
            let start = api::AttachStart {
                run,
                ..message!(api::AttachStart { container: container })
            };
            let input = api::attach_input::Input::Start(start);
            table.add("Attach", admitted, message!(api::AttachInput { input: input }));
        }
    }
    let top = api::TopContainerRequest {
        container: qualified.clone(),
        options: strings(&["-e"]),
    };
    table.add("TopContainer", CLUSTER_ADMINS, top);
    let containers = vec![qualified, MISSING.to_string()];
    let stats = message!(api::StatsContainersRequest { containers: containers });
    table.add("StatsContainers", CLUSTER_ADMINS, stats);
}

#[test]
fn every_method_has_an_expectation() {
    let rows = rows();
    for path in METHOD_PATHS {
        assert!(rows.iter().any(|row| row.path == *path), "add a row for {path}");
    }
    for row in rows.iter().filter(|row| row.path.starts_with("/gantry.")) {
        assert!(METHOD_PATHS.contains(&row.path.as_str()), "{} does not exist", row.path);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_admits_exactly_the_expected_callers() {
    let (cluster, agents) = with_agents(1, 1).await;
    let mut callers = vec![
        ("anonymous", ANONYMOUS, cluster.anonymous()),
        ("node", NODE, cluster.client(agents[0].identity.clone())),
        ("unbound", UNBOUND, cluster.add_unbound_user("unbound").await),
        ("master", MASTER, cluster.admin()),
    ];
    for (name, caller, role, namespace) in [
        ("outsider", OUTSIDER, "admin", "other"),
        ("view", VIEW, "view", SHOP),
        ("edit", EDIT, "edit", SHOP),
        ("shop-admin", ADMIN, "admin", SHOP),
        ("cluster-view", CLUSTER_VIEW, "view", ""),
        ("cluster-edit", CLUSTER_EDIT, "edit", ""),
        ("cluster-admin", CLUSTER_ADMIN, "cluster-admin", ""),
    ] {
        callers.push((name, caller, cluster.add_user(name, role, namespace).await));
    }
    callers.push(("edit's token", EDIT_TOKEN, cluster.bearer_of("edit").await));
    // The id of an admin's token, with another secret.
    let token = cluster
        .admin()
        .create_token("cluster-admin", TokenType::Bearer, 0)
        .await;
    let mut forged = token.expect("a token").token;
    let position = forged.len() - 8;
    let other = if forged.as_bytes()[position] == b'2' { "3" } else { "2" };
    forged.replace_range(position..=position, other);
    callers.push(("forged token", FORGED_TOKEN, cluster.bearer(&forged)));

    let mut mismatches = Vec::new();
    for row in rows() {
        for (name, caller, client) in &callers {
            let status = client.call(&row.path, &row.message).await;
            let is_expected = if row.admitted & caller != 0 {
                !is_denial(status.code()) && status.code() != Code::Unimplemented
            } else if caller & AUTHENTICATED == 0 {
                status.code() == Code::Unauthenticated
            } else {
                status.code() == Code::PermissionDenied
            };
            if !is_expected {
                let code = status.code();
                let text = status.message();
                mismatches.push(format!("{} as {name}: {code:?} {text}; {}", row.path, row.description));
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_methods_and_malformed_requests_are_rejected() {
    let cluster = Cluster::start(1).await;
    let client = cluster.add_user("alice", "admin", SHOP).await;
    for path in [
        "/gantry.api.v1.Cluster/Unknown",
        "/gantry.api.v1.Engine/Unknown",
        "/gantry.api.v1.Engine/x/PullImage",
    ] {
        assert_eq!(client.call(path, &[]).await.code(), Code::PermissionDenied, "{path}");
    }
    // The last value of a repeated scalar field wins, in the layer as in the handler.
    let read = |namespace: &str| message!(api::ListNamespacesRequest { namespace: namespace }).encode_to_vec();
    let path = "/gantry.api.v1.Cluster/ListNamespaces";
    let status = client.call(path, &[read(SHOP), read("other")].concat()).await;
    assert_eq!(status.code(), Code::PermissionDenied);
    assert_ne!(client.call(path, &[0xff; 16]).await.code(), Code::Ok);
    assert_eq!(client.call(path, &read(SHOP)).await.code(), Code::Ok);
}
