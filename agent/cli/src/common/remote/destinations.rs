//! Finds the name under which OpenSSH knows a node's host key, without connecting.

use std::{collections::BTreeMap, convert::Infallible, iter, net::IpAddr, str::FromStr};

use serde::{Deserialize, Serialize};
use weft_host::config::AgentConfig;
use weft_model::{Label, NodeId};
use weft_storage::StateFile;

use super::{Ssh, account::Account};

/// The value of `--host`.
#[derive(Clone, Debug)]
pub(crate) struct Destination {
    pub(crate) node: String,
    pub(crate) ssh: String,
}

impl FromStr for Destination {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        let host = text.rsplit_once('@').map_or(text, |(_, host)| host);
        let (node, ssh) = text.split_once('=').unwrap_or((host, text));
        Ok(Self { node: node.into(), ssh: ssh.into() })
    }
}

/// The SSH destinations with which this host has added nodes.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Destinations {
    nodes: BTreeMap<NodeId, String>,
}

impl Destinations {
    /// Returns none for a user who cannot read the state directory.
    pub(crate) fn load() -> Self {
        Self::file().load().ok().flatten().unwrap_or_default()
    }

    pub(crate) fn remember(node: NodeId, destination: &str) {
        let mut all = Self::load();
        all.nodes.insert(node, destination.into());
        // Without the file, `find` still has its other candidates.
        let _ = Self::file().write(&all);
    }

    /// Returns the first destination whose host key is known: the one that added the node, its
    /// address, its name, a name of its address, or its name in a domain. Under sudo, the caller's known
    /// hosts count after root's.
    pub(crate) fn find(&self, ssh: &Ssh, node: NodeId, name: &Label, address: IpAddr) -> String {
        let (added, address) = (self.nodes.get(&node), address.to_string());
        if Settings::of(ssh, &Account::Own, name.as_str()).is_none() {
            return address;
        }
        let accounts: Vec<_> = iter::once(Account::Own).chain(ssh.fallback()).collect();
        let knows = |account: &Account, destination: &str| {
            Settings::of(ssh, account, destination).is_some_and(|it| it.has_host_key())
        };
        if let Some(added) = added.filter(|it| accounts.iter().any(|account| knows(account, it))) {
            return added.clone();
        }
        let known = accounts.iter().find_map(|account| {
            let reverse =
                iter::once_with(|| account.output("getent", ["hosts", &address])).flatten();
            let reverse =
                reverse.flat_map(|it| Vec::from_iter(it.split_whitespace().map(String::from)));
            let qualified =
                iter::once_with(|| Settings::of(ssh, account, name.as_str())?.qualified(name));
            let direct = [address.clone(), name.to_string()].into_iter();
            direct.chain(reverse).chain(qualified.flatten()).find(|it| knows(account, it))
        });
        known.unwrap_or_else(|| added.unwrap_or(&address).clone())
    }

    fn file() -> StateFile<Self> {
        StateFile::new(AgentConfig::load(None).unwrap_or_default().state_dir.join("ssh-hosts.json"))
    }
}

/// The output of `ssh -G`, which is the configuration for one destination.
struct Settings<'a> {
    text: String,
    account: &'a Account,
}

impl<'a> Settings<'a> {
    /// Returns `None` for another client than OpenSSH.
    fn of(ssh: &Ssh, account: &'a Account, destination: &str) -> Option<Self> {
        let login =
            Some(ssh.to(destination).ok()?.login.into_inner()).filter(|it| it.is_openssh())?;
        let arguments = iter::once("-G").chain(login.arguments.iter().map(String::as_str));
        Some(Self { text: account.output(&login.program, arguments)?, account })
    }

    fn has_host_key(&self) -> bool {
        let key = match (self.get("hostkeyalias"), self.get("hostname"), self.get("port")) {
            ("", host, "22") => host.to_owned(),
            ("", host, port) => format!("[{host}]:{port}"),
            (alias, ..) => alias.to_owned(),
        };
        self.key_files()
            .any(|file| self.account.output("ssh-keygen", ["-F", &key, "-f", &file]).is_some())
    }

    /// Returns the only known host of the form `NAME.DOMAIN`.
    fn qualified(&self, name: &Label) -> Option<String> {
        let text: String =
            self.key_files().filter_map(|file| self.account.output("cat", ["--", &file])).collect();
        let prefix = format!("{name}.");
        let mut hosts = text.split(['\n', ' ', ',', '[', ']']).filter(|it| it.starts_with(&prefix));
        hosts.next().filter(|first| hosts.all(|it| it == *first)).map(String::from)
    }

    fn key_files(&self) -> impl Iterator<Item = String> {
        let lists = ["userknownhostsfile", "globalknownhostsfile"].map(|key| self.get(key));
        lists.into_iter().flat_map(str::split_whitespace).map(|file| match file.strip_prefix('~') {
            Some(rest) => self.account.home().unwrap_or_default() + rest,
            None => file.to_owned(),
        })
    }

    fn get(&self, key: &str) -> &str {
        self.text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')).unwrap_or("")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_of_0_5_0_opens_whole() {
        let text = format!(r#"{{"nodes":{{"{}":"admin@h2"}}}}"#, "a".repeat(32));
        let loaded: Destinations = serde_json::from_str(&text).unwrap();
        assert_eq!(serde_json::to_string(&loaded).unwrap(), text);
    }
}
