//! The requests that an executor accepts, each with the type of its response.

pub mod data;
pub mod files;
pub mod images;
pub mod compose;
pub mod system;
pub mod docker;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The number of this protocol. A host's own weft is used only if it has the same number, so raise it
/// whenever a released message, frame or operation changes.
pub const VERSION: u32 = 2;

/// A request with a known type of response.
pub trait Call: Into<Request> {
    type Response: DeserializeOwned + Serialize;
}

/// Declares [`Request`], with one variant for each request's type.
macro_rules! requests {
    ($($module:ident::$name:ident -> $response:ty,)*) => {
        #[derive(Clone, Debug, Deserialize, Serialize)]
        pub enum Request {
            $($name($module::$name),)*
        }

        $(
            impl From<$module::$name> for Request {
                fn from(call: $module::$name) -> Self {
                    Self::$name(call)
                }
            }

            impl Call for $module::$name {
                type Response = $response;
            }
        )*

        /// Evaluates an expression with a request's own type.
        macro_rules! dispatch {
            ($request:expr, $call:ident => $body:expr) => {
                match $request {
                    $(Request::$name($call) => $body,)*
                }
            };
        }
        pub(crate) use dispatch;
    };
}

requests! {
    system::Lock -> system::LockResult,
    system::Ping -> (),
    system::InspectHost -> system::Inspection,
    system::FindAccounts -> system::Namesakes,
    system::FindBridgeRule -> Option<String>,
    system::StoreForeground -> system::StoredForeground,

    docker::ListContainers -> docker::Containers,
    docker::ControlContainers -> (),
    docker::ReadLog -> String,
    docker::ChecksumInContainer -> Option<String>,
    docker::CreateVolume -> (),
    docker::RemoveVolume -> (),
    docker::CreateNetwork -> (),
    docker::InspectBridge -> docker::Bridge,
    docker::RemoveNetwork -> (),

    compose::ReadConfiguration -> String,
    compose::ReadComposeUser -> system::User,
    compose::DryRun -> compose::DryRunResult,
    compose::Up -> (),
    compose::ControlServices -> (),
    compose::Down -> (),

    data::ReadRecords -> Vec<Option<String>>,
    data::PeekRecord -> Option<String>,
    data::WriteRecord -> (),
    data::ProbePaths -> Vec<data::Probe>,
    data::MeasureData -> u64,
    data::OutlineData -> String,
    data::DigestData -> String,
    data::SendData -> (),
    data::ReceiveData -> String,
    data::VerifyCopy -> (),
    data::Retire -> (),
    data::RemovePlaceholder -> (),
    data::RepairVolume -> (),
    data::Attach -> (),
    data::ReadInode -> String,
    data::Marker -> bool,

    files::FindDirectory -> Option<String>,
    files::ReadFiles -> Vec<Option<files::TextFile>>,
    files::WriteFiles -> (),
    files::RemoveFiles -> (),
    files::CreateDirectory -> (),
    files::ExcludeFromGit -> (),
    files::DescribeFiles -> Option<files::Description>,
    files::ListFiles -> crate::paths::Paths,
    files::ChecksumRecord -> String,
    files::PatchRecord -> bool,
    files::SaveIndex -> (),
    files::StampFiles -> Vec<Option<files::Stamp>>,
    files::InstallFiles -> (),

    images::InspectImages -> Vec<Option<images::Image>>,
    images::ListImages -> Vec<images::Image>,
    images::PullImage -> images::Image,
    images::ProveImage -> Result<images::Image, String>,
    images::TagImage -> (),
    images::UntagImage -> bool,
    images::SaveImage -> (),
    images::LoadImage -> Result<images::Image, String>,
    images::BuildInPlace -> (),
    images::BuildArchive -> (),
    images::RemoveDrafts -> (),
}
