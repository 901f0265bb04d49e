//! The loaded programs of one network, and the maps that steer them.

use std::{io, net::IpAddr, sync::Arc};

use super::{
    Failure,
    bpf::{LoadError, Map, Program, address_of, words},
    counters::Frontends,
    endpoints::Table,
    handover::Handover,
    host,
    object::Object,
    origins::Origins,
    settings::Settings,
};
use crate::sys::nft::Netfilter;

#[derive(Debug)]
pub(super) struct Programs {
    pub(super) host: Arc<host::Loaded>,
    pub(super) forward: Program,
    pub(super) learn: Program,
    pub(super) endpoints: Table,
    pub(super) backends: Table,
    pub(super) frontends: Frontends,
    /// The settings that [`write_settings`](Self::write_settings) applies.
    pub(super) settings: Settings,
    written: Settings,
    settings_map: Map,
    flows: Map,
    activity: Map,
    handover: Handover,
    origins: Origins,
    /// The number of connections that the slow path had opened when conntrack was last read.
    surveyed: Option<u32>,
    /// An upper bound of the egress connections that the connection limit has not counted.
    pub(super) uncounted: usize,
}

impl Programs {
    /// Loads the programs. Counters and connections are adopted from the program with the id
    /// `predecessor`, so that they survive an agent restart.
    pub(super) fn load(
        object: &[u8],
        host: Arc<host::Loaded>,
        predecessor: Option<u32>,
    ) -> Result<Self, LoadError> {
        let object = Object::parse(object)?;
        let (create, adopt) = (|map| object.create(map), |map| object.adopt(map, predecessor));
        let endpoints = Table::new(create("endpoints")?);
        let backends = Table::new(create("backends")?);
        let frontends = Frontends::new(adopt("frontends")?, adopt("pools")?);
        let handover = Handover::new(adopt("connections")?, adopt("handed_over")?);
        let origins =
            Origins { recent: create("recent_origins")?, known: create("known_origins")? };
        let (settings_map, flows) = (create("settings")?, create("flows")?);
        let (activity, hints, pending) =
            (create("activity")?, create("hints")?, create("pending")?);
        let maps = [
            [&endpoints.map, &backends.map, &frontends.traffic, &frontends.pools, &settings_map],
            [&handover.connections, &handover.handed_over, &origins.recent, &origins.known, &flows],
            [&activity, &hints, &pending, &host.leases, &host.sockets],
        ];
        let [forward, learn] = object.load(maps.as_flattened(), ["weft_forward", "weft_learn"])?;
        Ok(Self {
            host,
            forward,
            learn,
            endpoints,
            backends,
            frontends,
            settings: Settings::default(),
            written: Settings::default(),
            settings_map,
            flows,
            activity,
            handover,
            origins,
            surveyed: None,
            uncounted: 0,
        })
    }

    pub(super) fn write_settings(&mut self) -> io::Result<()> {
        if self.written != self.settings {
            self.settings_map.set_value(&self.settings.encode())?;
            self.written = self.settings;
        }
        Ok(())
    }

    /// Invalidates all precedents, once the settings are written.
    pub(super) fn end_epoch(&mut self) {
        self.settings.epoch = self.settings.epoch.wrapping_add(1);
    }

    /// Stops the programs from opening connections, and moves those that are open into conntrack.
    pub(super) fn hand_over(&mut self, netfilter: &mut Netfilter) -> Result<(), Failure> {
        self.settings.may_open = false;
        self.write_settings()?;
        let [opened, _] = self.activity()?;
        self.uncounted += self.handover.run(netfilter, opened)?;
        Ok(())
    }

    /// Hands all connections over, and replaces the known origins with conntrack's. The programs may
    /// open connections only after a first survey.
    pub(super) fn survey(&mut self, netfilter: &mut Netfilter) -> Result<(), Failure> {
        self.hand_over(netfilter)?;
        let [_, slow_opened] = self.activity()?;
        if self.surveyed.take() != Some(slow_opened) {
            self.origins.clear(self.settings.generation ^ 1)?;
            self.settings.generation ^= 1;
            self.write_settings()?;
            self.uncounted = self.origins.refresh(netfilter)?;
        }
        self.surveyed = Some(slow_opened);
        Ok(())
    }

    /// Makes the next survey read conntrack, because the programs may miss connections until then.
    pub(super) fn forget_survey(&mut self) {
        self.surveyed = None;
    }

    pub(super) fn is_surveyed(&self) -> bool {
        self.surveyed.is_some()
    }

    /// Deletes the cached flows from or to the addresses that `is_stale` selects. Errors are
    /// ignored, because the entries also expire.
    pub(super) fn evict(&self, is_stale: impl Fn(IpAddr) -> bool) {
        for key in self.flows.keys().unwrap_or_default() {
            // `struct flow` starts with two addresses, and ends with `is_v6`.
            let is_v6 = !key.ends_with(&[0; 4]);
            if words(&key).iter().take(2).any(|ip| is_stale(address_of(*ip, is_v6))) {
                let _ = self.flows.remove(&key);
            }
        }
    }

    /// Reads `struct activity`.
    fn activity(&self) -> io::Result<[u32; 2]> {
        let value = self.activity.value()?;
        Ok([0, 1].map(|at| u32::from_ne_bytes(words(&value)[at])))
    }
}
