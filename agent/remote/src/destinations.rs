//! Finds the name under which OpenSSH knows a node's host key, without connecting.

use std::{collections::BTreeMap, iter, net::IpAddr, str::FromStr};

use serde::{Deserialize, Serialize};
use weft_host::config::Config;
use weft_model::{Label, NodeId};
use weft_storage::StateFile;

use super::{Ssh, account::Account};

/// The value of `--host`.
#[derive(Clone, Debug)]
pub struct Destination {
    pub node: String,
    pub ssh: String,
}

impl FromStr for Destination {
    type Err = !;

    fn from_str(text: &str) -> Result<Self, !> {
        let host = text.rsplit_once('@').map_or(text, |(_, host)| host);
        let (node, ssh) = text.split_once('=').unwrap_or((host, text));
        Ok(Self { node: node.into(), ssh: ssh.into() })
    }
}

/// The SSH destinations with which this host has added nodes.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct Destinations {
    nodes: BTreeMap<NodeId, String>,
}

impl Destinations {
    /// Loads the saved SSH destinations. The result is empty if the file is missing, or the user
    /// cannot read it.
    pub fn load() -> Self {
        Self::file().load().ok().flatten().unwrap_or_default()
    }

    pub fn remember(node: NodeId, destination: &str) {
        let mut destinations = Self::load();
        destinations.nodes.insert(node, destination.into());
        // Ignore a failure to save, because `find` can still try the node's name and address.
        let _ = Self::file().write(&destinations);
    }

    /// Chooses the SSH destination for a node, preferring one whose host key is already known.
    ///
    /// Tries the destination saved by `weft node add`, then those of [`known_destination`]. Under
    /// sudo, checks root's known hosts before the caller's. If no key is known, returns the saved
    /// destination, or else the address.
    pub fn find(&self, ssh: &Ssh, node: NodeId, name: &Label, address: IpAddr) -> String {
        let address = address.to_string();
        let is_openssh = Settings::of(ssh, &Account::Own, name.as_str()).is_some();
        if !is_openssh {
            return address;
        }

        let accounts: Vec<_> = iter::once(Account::Own).chain(ssh.fallback()).collect();
        let added = self.nodes.get(&node);
        if let Some(added) = added
            && accounts.iter().any(|account| knows_host_key(ssh, account, added))
        {
            return added.clone();
        }

        let known =
            accounts.iter().find_map(|account| known_destination(ssh, account, name, &address));
        known.or_else(|| added.cloned()).unwrap_or(address)
    }

    fn file() -> StateFile<Self> {
        StateFile::new(Config::load(None).unwrap_or_default().state_dir.join("ssh-hosts.json"))
    }
}

/// Returns the first destination whose host key `account` knows. Tries the node's address, its
/// name, the address's reverse DNS names, and finally `NAME.DOMAIN`.
fn known_destination(ssh: &Ssh, account: &Account, name: &Label, address: &str) -> Option<String> {
    let is_known = |destination: &&str| knows_host_key(ssh, account, destination);
    if let Some(direct) = [address, name.as_str()].into_iter().find(is_known) {
        return Some(direct.to_owned());
    }

    let reverse_names = account.output("getent", ["hosts", address]).unwrap_or_default();
    if let Some(reverse) = reverse_names.split_whitespace().find(is_known) {
        return Some(reverse.to_owned());
    }

    let qualified = Settings::of(ssh, account, name.as_str())?.qualified(name)?;
    knows_host_key(ssh, account, &qualified).then_some(qualified)
}

fn knows_host_key(ssh: &Ssh, account: &Account, destination: &str) -> bool {
    Settings::of(ssh, account, destination).is_some_and(|settings| settings.has_host_key())
}

/// The output of `ssh -G`, which is the configuration for one destination.
struct Settings<'a> {
    text: String,
    account: &'a Account,
}

impl<'a> Settings<'a> {
    /// Reads the configuration for `destination`. Returns `None` if the client is not OpenSSH, or
    /// fails.
    fn of(ssh: &Ssh, account: &'a Account, destination: &str) -> Option<Self> {
        let login = ssh.to(destination).ok()?.login.into_inner();
        if !login.is_openssh() {
            return None;
        }

        let arguments = iter::once("-G").chain(login.arguments.iter().map(String::as_str));
        Some(Self { text: account.output(&login.program, arguments)?, account })
    }

    /// Returns whether a known-hosts file has a key for this destination.
    fn has_host_key(&self) -> bool {
        let key = match (self.get("hostkeyalias"), self.get("hostname"), self.get("port")) {
            ("", host, "22") => host.to_owned(),
            ("", host, port) => format!("[{host}]:{port}"),
            (alias, ..) => alias.to_owned(),
        };
        self.key_files()
            .any(|file| self.account.output("ssh-keygen", ["-F", &key, "-f", &file]).is_some())
    }

    /// Searches the known-hosts files for `NAME.DOMAIN`. Returns `None` unless exactly one host
    /// matches.
    fn qualified(&self, name: &Label) -> Option<String> {
        let text: String =
            self.key_files().filter_map(|file| self.account.output("cat", ["--", &file])).collect();
        let prefix = format!("{name}.");
        let mut hosts =
            text.split(['\n', ' ', ',', '[', ']']).filter(|word| word.starts_with(&prefix));
        let first = hosts.next()?;
        hosts.all(|host| host == first).then(|| first.to_owned())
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
