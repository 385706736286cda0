//! `gantry check` for the Ingresses of another cluster.

use gantry_apply::kubernetes::migration::{Assessment, assess, is_export};
use gantry_apply::kubernetes::{Report, parse};
use gantry_kube_objects::Json as _;
use gantry_model::{ApiError, plural};
use serde_json::{Value, json};

use super::{Log, files};
use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::workflows::manifest::ManifestArgs;

/// The objects of the files, which have not been validated.
pub struct Export {
    objects: Vec<Value>,
    log: Log,
}

impl Export {
    /// Reads the files. There are no objects unless they are Kubernetes manifests.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn read(global: &Global, args: &ManifestArgs) -> Result<Self, Failure> {
        let mut report = Report::new(files::read(args.files())?.unwrap_or_default());
        let mut objects: Vec<Value> = parse(&mut report).iter().map(|object| object.value().clone()).collect();
        for object in &mut objects {
            object.set_default("metadata.namespace", global.namespace.as_deref().unwrap_or("default"));
        }
        Ok(Self {
            objects,
            log: Log { report, printed: 0 },
        })
    }

    /// Returns whether the files are the output of `kubectl get ingress`.
    pub fn is_from_cluster(&self) -> bool {
        is_export(&self.objects)
    }

    /// Prints for each Ingress whether it works unchanged, and fails if any object needs a change.
    pub fn check(mut self, global: &Global) -> Outcome {
        self.log.flush(global, Ok(()))?;
        let assessments = assess(&self.objects);
        if assessments.is_empty() {
            let error = ApiError::invalid("--ingresses", "the files contain no Ingress");
            return Err(error
                .hint("pass the output of `kubectl get ingress -A -o yaml` to `-f -`")
                .into());
        }
        let failed = Vec::from_iter(assessments.iter().filter(|assessment| !assessment.problems.is_empty()));
        let ingresses = assessments.iter().filter(|assessment| assessment.is_ingress()).count();
        let unchanged = assessments.len() - failed.len();
        let json = json!({
            "objects": Vec::from_iter(assessments.iter().map(to_json)),
            "summary": {"ingresses": ingresses, "unchanged": unchanged},
        });
        let others = match assessments.len() - ingresses {
            0 => String::new(),
            count => format!(", apart from the problems of {}", plural(count, "other object")),
        };
        let details: String = assessments.iter().map(to_text).collect();
        let text = || format!("{details}\nIngresses that work unchanged: {unchanged} of {ingresses}{others}\n");
        let names = Vec::from_iter(failed.iter().copied().map(title));
        global.print(&names.join("\n"), &json, text)?;
        if failed.is_empty() {
            Ok(())
        } else {
            Err(Failure::REPORTED)
        }
    }
}

fn title(assessment: &Assessment) -> String {
    let Assessment { kind, key, .. } = assessment;
    format!("{} {}/{}", kind.to_lowercase(), key.namespace, key.name)
}

fn to_text(assessment: &Assessment) -> String {
    let verdict = if assessment.problems.is_empty() {
        "works unchanged"
    } else {
        "needs changes"
    };
    let mut text = format!("{}: {verdict}\n", title(assessment));
    text.extend(assessment.problems.iter().map(|error| format!("  problem: {error}\n")));
    text.extend(assessment.notes.iter().map(|note| format!("  note: {note}\n")));
    text
}

fn to_json(assessment: &Assessment) -> Value {
    let Assessment {
        kind,
        key,
        problems,
        notes,
    } = assessment;
    json!({
        "kind": kind, "namespace": key.namespace, "name": key.name,
        "unchanged": problems.is_empty(), "problems": problems, "notes": notes,
    })
}
