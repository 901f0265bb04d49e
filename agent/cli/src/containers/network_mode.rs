use weft_control::cluster::lookup::Reference;
use weft_model::Label;

use super::{attach::EndpointOptions, container};

/// The network environment of a command started by `weft run`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum NetworkMode {
    /// A new namespace attached to these networks. Static addresses apply to the first network.
    Networks(Vec<NetworkAttachment>),
    /// A new namespace without any network.
    Isolated,
    /// The host's network namespace.
    Host,
    /// The network namespace of a local container.
    Container(Label),
}

/// A network to attach to.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct NetworkAttachment {
    /// The network name or ID.
    pub(crate) network: String,
    pub(crate) gateway_priority: i32,
}

impl NetworkAttachment {
    /// Parses `NETWORK` or `NETWORK,gw-priority=N`, with Docker's optional `name=` prefix.
    fn read(value: &str) -> anyhow::Result<Self> {
        let (network, gateway_priority) = match value.split_once(',') {
            None => (value, 0),
            Some((network, option)) => {
                let number = option.trim().strip_prefix("gw-priority=");
                let Some(Ok(priority)) = number.map(str::parse::<i32>) else {
                    anyhow::bail!(
                        "invalid --network {value}: expected NETWORK or NETWORK,gw-priority=N"
                    );
                };
                (network, priority)
            }
        };
        let network = network.trim_prefix("name=").to_owned();
        Ok(Self { network, gateway_priority })
    }
}

impl NetworkMode {
    /// Parses the values of `--network`.
    ///
    /// # Errors
    ///
    /// Fails if `host`, `none` or `container:NAME` is combined with another network, or with an
    /// endpoint option.
    pub(crate) fn read(values: &[String], options: &EndpointOptions) -> anyhow::Result<Self> {
        let first_special = values.iter().find_map(|value| Some((value, special(value)?)));
        let Some((value, parsed)) = first_special else {
            let networks = values.iter().map(|value| NetworkAttachment::read(value));
            return Ok(Self::Networks(networks.collect::<Result<_, _>>()?));
        };

        let mode = parsed.map_err(|why| anyhow::anyhow!("--network: {why}"))?;
        anyhow::ensure!(
            values.len() == 1,
            "--network {value} cannot be combined with other networks"
        );
        if let Some(option) = options.first_network_flag() {
            anyhow::bail!("{option} cannot be used with --network {value}");
        }
        Ok(mode)
    }
}

/// Parses `host`, `none` or `container:NAME`. Returns `None` for any other value, which names a
/// network.
fn special(value: &str) -> Option<Result<NetworkMode, String>> {
    let wanted = Reference::new(value);
    match wanted.as_str() {
        "host" => Some(Ok(NetworkMode::Host)),
        "none" => Some(Ok(NetworkMode::Isolated)),
        _ => Some(container::parse(wanted.as_str())?.map(NetworkMode::Container)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> EndpointOptions {
        EndpointOptions {
            force: false,
            name: "web".parse().unwrap(),
            alias: Vec::new(),
            ip: None,
            ip6: None,
            mac: None,
            service: None,
            publish: Vec::new(),
            label: Vec::new(),
        }
    }

    fn read(values: &[&str], options: &EndpointOptions) -> anyhow::Result<NetworkMode> {
        let values: Vec<_> = values.iter().map(ToString::to_string).collect();
        NetworkMode::read(&values, options)
    }

    #[test]
    fn special_modes_reject_networks_and_endpoint_options() {
        let network = |name: &str, gateway_priority| NetworkAttachment {
            network: name.to_owned(),
            gateway_priority,
        };
        let two = NetworkMode::Networks(vec![network("app", 0), network("db", -5)]);
        for db in ["db,gw-priority=-5", "name=db,gw-priority=-5"] {
            assert_eq!(read(&["app", db], &options()).unwrap(), two);
        }
        for bad in ["db,gw-priority=", "db,gw-priority=high", "db,driver-opt=1", "db,"] {
            assert!(read(&[bad], &options()).is_err(), "{bad}");
        }
        for (value, wanted) in [
            ("host", NetworkMode::Host),
            ("none", NetworkMode::Isolated),
            ("container:db", NetworkMode::Container("db".parse().unwrap())),
        ] {
            assert_eq!(read(&[value], &options()).unwrap(), wanted);
            assert!(read(&[value, "app"], &options()).is_err());
            assert!(read(&["app", value], &options()).is_err());
            let fixed = EndpointOptions { ip: Some([10, 0, 0, 7].into()), ..options() };
            let refusal = read(&[value], &fixed).unwrap_err().to_string();
            assert!(refusal.contains("--ip") && refusal.contains(value), "{refusal}");
        }
        assert!(read(&["container:-"], &options()).is_err());
    }
}
