//! The records and the services' data on a modelled host.

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use weft_executor::protocol::{
    Request,
    data::{Attach, Content, MarkerVerb, Probe, Retire, VerifyCopy},
};

use super::{Exchange, Extent, Host, Response, STORE, respond, volume_path};

/// The content of a directory.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Data {
    Placeholder,
    Empty,
    /// The files that an image puts in a new volume.
    FromImage,
    Rows(Rows),
}

/// The first rows of a table. A database only appends, so their number tells a copy's age.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Rows {
    pub(crate) table: String,
    pub(crate) count: u64,
}

impl Host {
    pub(super) fn read_data(&self, request: &Request, output: &mut Vec<u8>) -> Option<Response> {
        Some(match request {
            Request::ReadRecords(request) => {
                respond(Vec::from_iter(request.names.iter().map(|name| self.records.get(name))))
            }
            Request::ProbePaths(request) => {
                respond(Vec::from_iter(request.paths.iter().map(|path| self.probe(path))))
            }
            Request::MeasureData(request) => {
                self.existing(&request.path).and_then(|_| respond(4096))
            }
            Request::OutlineData(request) => {
                respond(self.data.get(&request.path).map_or_default(digest))
            }
            Request::DigestData(request) => {
                self.existing(&request.path).map(digest).and_then(respond)
            }
            Request::SendData(request) => self
                .existing(&request.path)
                .and_then(|data| respond(serde_json::to_writer(output, data)?)),
            _ => return None,
        })
    }

    pub(super) fn change_data(
        &mut self,
        request: &Request,
        exchange: &Exchange<'_>,
    ) -> Option<Response> {
        Some(match request {
            Request::WriteRecord(request) => {
                self.records.insert(request.name.clone(), request.json.clone());
                respond(())
            }
            Request::ReceiveData(_) => {
                self.unpacked = serde_json::from_slice(exchange.input).ok();
                respond("")
            }
            Request::VerifyCopy(request) => self.verify(request, exchange.input).and_then(respond),
            Request::Retire(request) => self.retire(request, exchange.extent).and_then(respond),
            Request::Attach(request) => self.attach(request, exchange.extent).and_then(respond),
            Request::RemovePlaceholder(request) => {
                self.data.retain(|path, data| *path != request.place || *data != Data::Placeholder);
                respond(())
            }
            Request::RepairVolume(request) => {
                if self.volumes.keys().any(|name| volume_path(name) == request.place) {
                    self.data.entry(request.place.clone()).or_insert(Data::Empty);
                }
                respond(())
            }
            // No two hosts share their storage.
            Request::Marker(request) => respond(request.verb == MarkerVerb::Create),
            _ => return None,
        })
    }

    pub(crate) fn is_filled(&self, path: &str) -> bool {
        matches!(self.data.get(path), Some(Data::FromImage | Data::Rows(_)))
    }

    fn probe(&self, path: &str) -> Probe {
        let content = match self.data.get(path) {
            Some(Data::Placeholder) => Content::Placeholder,
            Some(Data::Empty) => Content::Empty,
            Some(Data::FromImage | Data::Rows(_)) => Content::Filled,
            None if self.file(path).is_some() => Content::Filled,
            None => Content::Missing,
        };
        Probe {
            content,
            is_file: self.text(path).is_some(),
            free_bytes: 1 << 40,
            store: STORE.into(),
            ..Probe::default()
        }
    }

    fn existing(&self, path: &str) -> anyhow::Result<&Data> {
        let data = self.data.get(path).filter(|data| **data != Data::Placeholder);
        data.with_context(|| format!("cannot read {path}"))
    }

    fn verify(&mut self, request: &VerifyCopy, expected: &[u8]) -> anyhow::Result<()> {
        let data = self.unpacked.take().context("no archive is unpacked")?;
        ensure!(digest(&data).as_bytes() == expected.trim_ascii(), "the copy differs");
        ensure!(!self.is_filled(&request.copy), "{} already exists", request.copy);
        self.data.insert(request.copy.clone(), data);
        Ok(())
    }

    fn retire(&mut self, request: &Retire, extent: Extent) -> anyhow::Result<()> {
        if self.is_filled(&request.place) {
            self.rename(&request.place, &request.copy)?;
        }
        if request.leaves_placeholder && extent == Extent::Whole {
            self.data.insert(request.place.clone(), Data::Placeholder);
        }
        Ok(())
    }

    fn attach(&mut self, request: &Attach, extent: Extent) -> anyhow::Result<()> {
        if let Some(aside) = request.aside.as_ref().filter(|_| self.is_filled(&request.place)) {
            self.rename(&request.place, aside)?;
            if extent == Extent::Part {
                return Ok(());
            }
        }
        self.rename(&request.copy, &request.place)
    }

    fn rename(&mut self, from: &str, to: &str) -> anyhow::Result<()> {
        let data = self.existing(from)?.clone();
        ensure!(matches!(self.data.get(to), None | Some(Data::Empty)), "{to} is not empty");
        self.data.remove(from);
        self.data.insert(to.into(), data);
        Ok(())
    }
}

fn digest(data: &Data) -> String {
    format!("{data:?}")
}
