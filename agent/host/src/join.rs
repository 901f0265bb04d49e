//! The client side of joining a cluster.
//!
//! A [`Plan`] checks the host's address before any packet is sent, and decides which address the
//! agent will advertise.
//!
//! A host always tries to reach the issuer first, because that proves its address and shows the
//! issuer any NAT between them. Only if it gets no response does `weft node add` carry the request.

mod route;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, anyhow, bail};
use time::OffsetDateTime;
use tokio::{runtime, task::spawn_blocking};
use weft_gossip::{
    identity::{Identity, Token, refuse_existing},
    quic::{Admittance, Attempt, CarriedJoin, FailureReason, Join, JoinError},
};
use weft_model::{Family, Label, is_public};
use weft_vxlan::Namespace;

use self::route::Route;
use crate::{
    advertise::{AdvertiseOption, Selector},
    config::Config,
    underlay_address::{self, Selection},
};

/// The timeout for the whole join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout for a join that can be carried instead. QUIC sends three handshakes in this time.
const FIRST_TRY_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// Whether the request was carried, so that the issuer must dial this host.
    pub was_carried: bool,
    /// The address of this host's route to the issuer, if the agent must advertise it instead
    /// of the detected one. The caller stores it.
    pub routed_address: Option<IpAddr>,
}

/// Carries a certificate request to the issuer, which will dial this host at the given address.
/// Returns the issuer's response, or the reason for its refusal.
pub type Carry<'a> =
    &'a mut dyn FnMut(String, SocketAddr) -> anyhow::Result<Result<String, String>>;

/// Returns the address at which a host on another network can dial this host's agent.
///
/// # Errors
///
/// Fails if the agent would refuse its address.
pub fn dial_address(config: &Config) -> anyhow::Result<SocketAddr> {
    let (address, selection) = underlay_address::expected(config, None, &Namespace::current()?)?;
    Ok(SocketAddr::new(selection.public.unwrap_or(selection.ip), address.port()))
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
        let ip = self.first_routed_address().unwrap_or(self.selection.ip);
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
        const ADVICE: &str = "If the issuer is behind NAT, run `weft node add root@HOST` on it \
                              instead, which needs no port forwarding";
        self.connect(name, JOIN_TIMEOUT).await?.map_err(|error| self.explain(error, ADVICE))
    }

    /// Joins like [`Self::join`]. If the issuer does not respond but may be able to dial this host,
    /// passes the request to `carry`.
    ///
    /// # Errors
    ///
    /// Fails if the issuer refuses this host, or if neither is likely to reach the other.
    pub async fn join_or_carry(&self, name: Label, carry: Carry<'_>) -> anyhow::Result<Joined> {
        let routed_address = self.first_routed_address();
        let ip = routed_address.or(self.selection.public).unwrap_or(self.selection.ip);
        let can_be_dialled = self.can_be_dialled_at(ip);

        let limit = if can_be_dialled { FIRST_TRY_TIMEOUT } else { JOIN_TIMEOUT };
        let error = match self.connect(name.clone(), limit).await? {
            Ok(joined) => return Ok(joined),
            Err(error) => error,
        };
        if !can_be_dialled || !self.has_missed_issuer(&error) {
            let advice = format!(
                "This host's address {ip} is private; if the issuer is behind NAT, repeat the \
                 command with --advertise and the address at which the issuer can reach this host. If \
                 both are behind NAT, make a public member an issuer with `weft issuer add NODE`, and \
                 add this host from there"
            );
            return Err(self.explain(error, &advice));
        }

        let mut join = self.request(name, limit);
        if let Some(routed) = routed_address {
            join.addresses = vec![routed];
        }
        let carried = CarriedJoin::begin(join)?;
        match carry(carried.request(), SocketAddr::new(ip, self.port))? {
            Ok(response) => Ok(Joined {
                identity: carried.finish(&response)?,
                was_carried: true,
                routed_address,
            }),
            Err(reason) => {
                carried.abandon()?;
                bail!("the issuer refused the join: {reason}")
            }
        }
    }

    /// Returns whether the issuer may be able to dial `ip`.
    ///
    /// A private address must be the operator's choice. Otherwise this host is probably behind NAT,
    /// and a carried request would hide its public address from the check for plain networks. The
    /// issuer must also be at another site, because a silent neighbour has a closed firewall, which
    /// would stop plain networks too.
    fn can_be_dialled_at(&self, ip: IpAddr) -> bool {
        let is_issuer_behind_nat = self.token.seeds.first().is_some_and(|seed| {
            let route = self.routes.get(seed);
            !is_public(seed.ip()) && route.is_none_or(|route| route.may_end_at_nat(seed.ip()))
        });
        is_public(ip) || (self.is_chosen && is_issuer_behind_nat)
    }

    /// Joins over a connection to a seed. The outer error means that the attempt could not start.
    async fn connect(
        &self,
        name: Label,
        limit: Duration,
    ) -> anyhow::Result<Result<Joined, JoinError>> {
        let request = self.request(name, limit);

        // Give the join a runtime of its own, whose end closes the sockets. QUIC would otherwise
        // hold the agent's port for seconds, while the caller starts the agent.
        let outcome = spawn_blocking(move || {
            let runtime = runtime::Builder::new_current_thread().enable_all().build();
            runtime.map(|runtime| runtime.block_on(request.run()))
        });

        let outcome = outcome.await?.context("cannot start the join")?;
        Ok(outcome.map(|Admittance { identity, seed }| Joined {
            identity,
            was_carried: false,
            routed_address: self.routed_address(seed),
        }))
    }

    fn request(&self, name: Label, limit: Duration) -> Join {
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
            limit,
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

    fn first_routed_address(&self) -> Option<IpAddr> {
        self.routed_address(self.usable_seeds().next()?)
    }

    /// Returns whether the issuer that created the token has not responded. Another issuer among
    /// the seeds does not count, because it does not know the token.
    fn has_missed_issuer(&self, error: &JoinError) -> bool {
        let JoinError::Refused { attempts, .. } = error else { return false };
        let issuer = self.token.seeds.first();

        let is_silent = |attempt: &Attempt| {
            Some(&attempt.seed) == issuer
                && matches!(
                    attempt.failure.reason,
                    FailureReason::Timeout | FailureReason::Unreachable
                )
        };
        let is_verdict = |attempt: &Attempt| {
            has_reached_issuer(attempt) && attempt.failure.reason != FailureReason::TokenUnknown
        };
        attempts.0.iter().any(is_silent) && !attempts.0.iter().any(is_verdict)
    }

    /// Returns the error of a failed join. If the issuer has not responded, it ends with `advice`.
    fn explain(&self, error: JoinError, advice: &str) -> anyhow::Error {
        let cause = self.cause(&error);
        let error = if self.has_missed_issuer(&error) {
            anyhow!("{error}. {advice}")
        } else {
            error.into()
        };
        match cause {
            Some(cause) => error.context(cause),
            None => error,
        }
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
                 network or VPN, or if the issuer is behind NAT, run `weft node add --advertise \
                 PUBLIC_ADDRESS root@HOST` on it"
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
