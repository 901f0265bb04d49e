//! The client side of joining a cluster.
//!
//! A [`Plan`] checks the host's address before any packet is sent, and decides which address the
//! agent will advertise.

mod route;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, bail};
use time::OffsetDateTime;
use tokio::{runtime, task::spawn_blocking};
use weft_gossip::{
    identity::{Identity, Token, refuse_existing},
    quic::{Admittance, Attempt, FailureReason, Join, JoinError},
};
use weft_model::{Family, Label};
use weft_vxlan::Namespace;

use self::route::Route;
use crate::{
    advertise::{AdvertiseOption, Selector},
    config::Config,
    underlay_address::{self, Selection},
};

/// The timeout for the whole join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);

/// A join from an address that the agent will accept.
#[derive(Debug)]
pub struct Plan {
    token: Token,
    config: Config,
    /// The agent's port.
    port: u16,
    /// The address that the agent would select now.
    selection: Selection,
    /// Whether the operator has chosen the address, so that no route may replace it.
    is_chosen: bool,
    /// The routes to the token's seeds. A seed without a route is missing.
    routes: BTreeMap<SocketAddr, Route>,
}

/// The result of a successful join.
#[derive(Debug)]
pub struct Joined {
    pub identity: Identity,
    /// The address from which this host reached the issuer, if the agent must advertise it instead
    /// of the detected one. The caller stores it.
    pub routed_address: Option<IpAddr>,
}

impl Plan {
    /// Plans a join with `token` and the `--advertise` option. Changes nothing.
    ///
    /// # Errors
    ///
    /// Fails if the host is in a cluster already, if the agent would refuse its address or its
    /// configuration, or if the host has no address from which to reach a seed.
    pub fn new(
        token: Token,
        state_dir: &Path,
        advertise: Option<AdvertiseOption>,
    ) -> anyhow::Result<Self> {
        refuse_existing(state_dir)?;
        let config = Config { state_dir: state_dir.to_owned(), ..Config::load(None)? };
        let host = Namespace::current()?;

        let (address, selection) = underlay_address::expected(&config, advertise, &host)?;
        config.refuse_port_clash(address.port())?;
        let listens_on_address = config.listen.is_some_and(|listen| !listen.ip().is_unspecified());
        let is_chosen = selection.selector.is_some() || listens_on_address;

        let candidates = underlay_address::candidates(None, &host)?;
        let mut routes = BTreeMap::new();
        for &seed in &token.seeds {
            if let Some(route) = Route::find(seed, &candidates, selection.ip)? {
                routes.insert(seed, route);
            }
        }

        let plan = Self { token, config, port: address.port(), selection, is_chosen, routes };
        if plan.usable_seeds().next().is_none() {
            let issuer = plan.token.seeds.first().context("the join token has no address")?;
            bail!("cannot join the cluster: {}", plan.unusable(*issuer));
        }
        Ok(plan)
    }

    /// Returns the configuration with the address and port that the agent will use if the first
    /// usable seed admits this host.
    pub fn expected_config(&self) -> Config {
        let routed = self.usable_seeds().next().and_then(|seed| self.routed_address(seed));
        let ip = routed.unwrap_or(self.selection.ip);
        Config {
            advertise: Some(Selector::Address(ip)),
            listen: Some(SocketAddr::new(ip, self.port)),
            ..self.config.clone()
        }
    }

    /// Requests a node certificate from the token's seeds. Writes the identity to the state
    /// directory only on success.
    ///
    /// # Errors
    ///
    /// Fails if no seed admits this host. The error starts with the cause, if the addresses show it.
    pub async fn join(&self, name: Label) -> anyhow::Result<Joined> {
        let request = self.request(name);

        // Give the join a runtime of its own, whose end closes the sockets. QUIC would otherwise
        // hold the agent's port for seconds, while the caller starts the agent.
        let outcome = spawn_blocking(move || {
            let runtime = runtime::Builder::new_current_thread().enable_all().build();
            runtime.map(|runtime| runtime.block_on(request.run()))
        });

        match outcome.await?.context("cannot start the join")? {
            Ok(Admittance { identity, seed }) => {
                Ok(Joined { identity, routed_address: self.routed_address(seed) })
            }
            Err(error) => match self.cause(&error) {
                Some(cause) => Err(anyhow::Error::from(error).context(cause)),
                None => Err(error.into()),
            },
        }
    }

    fn request(&self, name: Label) -> Join {
        // Send from a chosen address, so that the join proves that address. Otherwise let the
        // kernel choose one for each seed.
        let has_selector = self.selection.selector.is_some();
        let ip = if has_selector { self.selection.ip } else { Ipv4Addr::UNSPECIFIED.into() };
        let routed = |seed| Some((seed, self.routed_address(seed)?));

        Join {
            token: Token { seeds: self.usable_seeds().collect(), ..self.token.clone() },
            state_dir: self.config.state_dir.clone(),
            name,
            bind: SocketAddr::new(ip, self.port),
            addresses: [self.selection.ip].into_iter().chain(self.selection.public).collect(),
            routed_addresses: self.usable_seeds().filter_map(routed).collect(),
            now: OffsetDateTime::now_utc(),
            limit: JOIN_TIMEOUT,
        }
    }

    fn usable_seeds(&self) -> impl Iterator<Item = SocketAddr> {
        self.token.seeds.iter().copied().filter(|seed| self.is_usable(*seed))
    }

    /// Returns whether the agent could talk to `seed`. A chosen address needs only the right family,
    /// because it may have routing rules of its own.
    fn is_usable(&self, seed: SocketAddr) -> bool {
        if self.is_chosen {
            seed.is_ipv4() == self.selection.ip.is_ipv4()
        } else {
            self.routes.contains_key(&seed)
        }
    }

    /// Returns the address that replaces the detected one if `seed` admits this host.
    fn routed_address(&self, seed: SocketAddr) -> Option<IpAddr> {
        let route = self.routes.get(&seed)?;
        (!self.is_chosen && route.avoids_selection).then_some(route.source.ip)
    }

    /// Explains why no issuer responded, if its address or the route to it shows the reason.
    fn cause(&self, error: &JoinError) -> Option<String> {
        let JoinError::Refused { attempts, .. } = error else { return None };
        if attempts.0.iter().any(has_reached_issuer) {
            return None;
        }

        // A token starts with the underlay address of the issuer that created it.
        let issuer = *self.token.seeds.first()?;
        if !self.is_usable(issuer) {
            return Some(self.unusable(issuer));
        }
        self.routes.get(&issuer)?.may_end_at_nat(issuer.ip()).then(|| {
            format!(
                "the issuer may be behind NAT, because its address {} is private and outside this \
                 host's subnets",
                issuer.ip()
            )
        })
    }

    /// Explains why this host cannot use the seed `issuer`.
    fn unusable(&self, issuer: SocketAddr) -> String {
        let family = Family::of(issuer.ip());
        let own = self.selection.ip;
        if issuer.is_ipv4() == own.is_ipv4() {
            return format!(
                "this host has no route to the issuer at {issuer}; connect it to the issuer's \
                 network or VPN"
            );
        }

        let (problem, remedy) = if self.is_chosen {
            (format!("would advertise {own}"), "advertise")
        } else {
            (format!("has no {family} address with a route to it"), "give this host")
        };
        format!(
            "the issuer has the {family} address {}, but this host {problem}; all hosts must use \
             one address family, so {remedy} an {family} address",
            issuer.ip()
        )
    }
}

fn has_reached_issuer(attempt: &Attempt) -> bool {
    let missed = [FailureReason::Timeout, FailureReason::Unreachable, FailureReason::NotIssuer];
    !missed.contains(&attempt.failure.reason)
}
