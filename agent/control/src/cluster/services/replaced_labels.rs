//! Finds the service labels that a change would override, by declaring their service.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::{Check, Cidr, Prefer, Publication, PublishMode, Service};

use super::{Backend, Cluster, ServiceView};
use crate::services::labels;

/// A setting that container labels give a service.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LabelSetting {
    Publish(Box<Publication>),
    Check(Box<Check>),
    Prefer(Prefer),
}

impl LabelSetting {
    /// Returns the key of the label that has the setting.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Publish(_) => labels::PUBLISH,
            Self::Check(_) => labels::CHECK,
            Self::Prefer(_) => labels::PREFER,
        }
    }

    /// Returns whether `definition` repeats or restricts the setting.
    pub fn is_kept_by(&self, definition: &Service) -> bool {
        match self {
            Self::Publish(port) => definition.published.iter().any(|new| is_within(new, port)),
            Self::Check(check) => definition.check.as_ref() == Some(check.as_ref()),
            Self::Prefer(prefer) => definition.prefer >= *prefer,
        }
    }
}

impl Cluster {
    /// Returns each definition in `after` that takes over from labels, with the settings that those
    /// labels apply now.
    pub fn labels_replaced_in<'a>(&self, after: &'a Self) -> Vec<(&'a Service, Vec<LabelSetting>)> {
        let services = self.networks().flat_map(|network| self.services(network.id));
        let mut replaced = BTreeMap::new();
        for service in services.filter(ServiceView::is_from_labels) {
            for backend in service.backends() {
                let successor = after.service_for(backend.endpoint, service.name);
                let Some(definition) = successor.and_then(|view| view.definition()) else {
                    continue;
                };

                let key = (definition.network, &definition.name);
                let (_, settings) = replaced.entry(key).or_insert_with(|| (definition, Vec::new()));
                for setting in applied_settings(&service, &backend) {
                    if !settings.contains(&setting) {
                        settings.push(setting);
                    }
                }
            }
        }
        replaced.into_values().collect()
    }
}

/// Returns the label settings that apply to `backend`. A port that the service has not obtained and
/// a dormant check have no effect that could be lost.
fn applied_settings<'a>(service: &ServiceView<'a>, backend: &Backend<'a>) -> Vec<LabelSetting> {
    let mut settings = Vec::new();
    for port in service.published() {
        if service.backends_of(port).any(|member| member.endpoint.id == backend.endpoint.id) {
            settings.push(LabelSetting::Publish(Box::new(*port)));
        }
    }
    if let Some(check) = service.check(backend).filter(|_| !backend.has_dormant_check()) {
        settings.push(LabelSetting::Check(Box::new(check.clone())));
    }
    if !backend.prefer().is_none() {
        settings.push(LabelSetting::Prefer(backend.prefer()));
    }
    settings
}

/// Returns whether `new` is the port `old`, on the same or fewer hosts and addresses, and for the
/// same or fewer clients.
fn is_within(new: &Publication, old: &Publication) -> bool {
    let Publication { mode, host_ip, allow_from, .. } = *old;
    let is_same_port = Publication { mode, host_ip, allow_from, ..*new } == *old;

    let is_admitted =
        |range: &Cidr| allow_from.ranges().iter().any(|wider| wider.net().contains(&range.net()));
    let has_no_new_client = !old.is_restricted()
        || (new.is_restricted() && new.allow_from.ranges().iter().all(is_admitted));
    let has_no_new_host = new.mode == mode || new.mode == PublishMode::Host;
    let has_no_new_address = host_ip.is_none() || new.host_ip == host_ip;
    is_same_port && has_no_new_client && has_no_new_host && has_no_new_address
}
