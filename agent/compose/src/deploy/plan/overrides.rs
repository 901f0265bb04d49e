//! The three overrides that a deployment installs in turn. Each ensures that a plain `docker
//! compose up` starts a service only on a host that has its data.
//!
//! An override consists of two files. The override file has weft's settings and records the
//! placement. It includes the selection file, which decides the services that each host starts.

use weft_executor::protocol::files::TextFile;

use super::{data::survey::Surveyed, release::Release};
use crate::{
    deploy::facts::{host::Host, records::Assignment, source::Source},
    place::placement::Placement,
    read::{own_file::file_name, record::Record},
    write::text,
};

#[derive(Clone, Copy)]
pub(crate) enum Phase {
    /// Keeps each service where it is.
    Present,
    /// Prevents a service from starting on its old and new hosts while its data moves between them.
    Fenced,
    /// Runs each service on its new hosts.
    Final,
}

pub(crate) struct Overrides {
    /// The old placement, which the override file records until the final one is installed.
    pub(crate) hint: Assignment,
    /// The hosts on which each service can run before its data moves.
    pub(crate) present: Assignment,
    present_texts: Texts,
    fenced_texts: Texts,
    final_texts: Texts,
}

pub(crate) struct Texts {
    pub(crate) selection: String,
    pub(crate) override_file: String,
}

impl Overrides {
    /// Renders the two interim overrides. Both start from the old placement, and remove hosts.
    ///
    /// [`Phase::Present`] keeps the hosts on which the service's data is usable now.
    /// [`Phase::Fenced`] also removes the hosts that the service is leaving.
    pub(crate) fn new(release: &Release<'_>) -> Self {
        let placement = release.placement;
        let hint = old_assignment(placement);

        let mut present = hint.clone();
        let mut fenced = hint.clone();
        for Surveyed { usage, plan, situation, .. } in &release.data.items {
            // Skip an item that needs no stop and has no usable data on any host, such as a new
            // volume. It would otherwise keep its services from starting anywhere.
            let restricts_hosts = plan.needs_fence() || !plan.usable.is_empty();
            if !restricts_hosts {
                continue;
            }

            // Count the unreachable hosts as usable, because the deployment changes nothing there.
            // On sets, `|` is the union and `&` is the intersection.
            let usable = &plan.usable | &situation.unreachable;
            let staying = &usable & &usage.after;
            for service in &usage.group {
                present.entry(service.clone()).or_default().retain(|host| usable.contains(host));
                fenced.entry(service.clone()).or_default().retain(|host| staying.contains(host));
            }
        }

        let recorded = record_of(placement, &hint);
        let placed = &placement.record;
        Self {
            present_texts: render(release, &recorded, &record_of(placement, &present)),
            fenced_texts: render(release, &recorded, &record_of(placement, &fenced)),
            final_texts: render(release, placed, placed),
            hint,
            present,
        }
    }

    pub(crate) fn texts(&self, phase: Phase) -> &Texts {
        match phase {
            Phase::Present => &self.present_texts,
            Phase::Fenced => &self.fenced_texts,
            Phase::Final => &self.final_texts,
        }
    }

    /// Returns whether the host already has the final override.
    pub(crate) fn is_installed_on(&self, host: &Host) -> bool {
        let has = |file: &Option<TextFile>, text: &str| {
            file.as_ref().is_some_and(|file| file.text == text)
        };
        has(&host.override_file, &self.final_texts.override_file)
            && has(&host.selection_file, &self.final_texts.selection)
    }
}

/// Renders the files that record `recorded`, and select the hosts in `selected`.
fn render(release: &Release<'_>, recorded: &Record, selected: &Record) -> Texts {
    let Source { override_file, selection_file, .. } = &release.facts.source;
    let body = text::body(&release.layout, recorded, &file_name(&selection_file.path));
    Texts {
        selection: selection_file.text_with(&text::selection(&release.layout, selected)),
        override_file: override_file.text_with(&body),
    }
}

fn record_of(placement: &Placement<'_>, services: &Assignment) -> Record {
    let mut record = Record { services: services.clone(), ..placement.record.clone() };

    // `services` can include hosts that the new placement lacks, so add their names.
    if let Some(earlier) = &placement.earlier.record {
        record.hosts.extend(earlier.hosts.clone());
    }
    for host in &placement.hosts {
        if services.values().any(|nodes| nodes.contains(&host.id)) {
            record.hosts.insert(host.id, host.name.clone());
        }
    }
    record
}

/// Returns the hosts of each service before the deployment. A new service gets its new hosts.
fn old_assignment(placement: &Placement<'_>) -> Assignment {
    let mut assignment = placement.record.services.clone();
    for (service, hosts) in &mut assignment {
        // If all of a service's old hosts have left the cluster, keep naming them in the interim
        // override. A repeated command can then still see that the service's data was lost.
        let recorded = placement.earlier.hosts_of(service);
        if let Some(old_hosts) = placement.before.get(service.as_str()).or(recorded) {
            hosts.clone_from(old_hosts);
        }
    }
    assignment
}
