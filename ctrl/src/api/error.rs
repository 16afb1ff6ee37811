//! API error responses, and the mapping from the inner modules' errors to them.

use axum::extract::rejection::PathRejection;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use felix_control::{StoreFailure, StoreFailureKind};

use crate::access::idp::IdpError;
use crate::access::tokens::SigningError;
use crate::brokers::registry::RegistryError;
use crate::catalog::CatalogError;
use crate::placement::assignment::ApplyError;
use crate::placement::supervisor::Refusal;
use crate::store::ledger::WriteError;
use crate::store::{MemberError, StoreError};

/// An error response. `request::finish` builds its body, because only that function knows the request id.
#[derive(Clone, Debug)]
pub(crate) struct ApiError {
    pub status: StatusCode,
    pub code: &'static str,
    pub message: String,
    /// The underlying store error. It is logged and recorded when the response is built, and never sent.
    pub store_failure: Option<std::sync::Arc<StoreError>>,
}

impl ApiError {
    fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> ApiError {
        ApiError { status, code, message: message.into(), store_failure: None }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::BAD_REQUEST, "validation_error", message)
    }

    /// The single response for every missing or invalid token.
    pub(crate) fn unauthorized() -> ApiError {
        ApiError::new(StatusCode::UNAUTHORIZED, "unauthorized", "a valid token is required")
    }

    /// `right` is an action and the object that the request names.
    pub(crate) fn forbidden(right: std::fmt::Arguments<'_>) -> ApiError {
        ApiError::new(StatusCode::FORBIDDEN, "forbidden", format!("the token does not grant {right}"))
    }

    /// A refusal for another reason than a missing permission.
    pub(crate) fn denied(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::FORBIDDEN, "forbidden", message)
    }

    pub(crate) fn rate_limited() -> ApiError {
        ApiError::new(
            StatusCode::TOO_MANY_REQUESTS,
            "rate_limited",
            "too many token requests from this address; retry later",
        )
    }

    pub(crate) fn not_found(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::NOT_FOUND, "not_found", message)
    }

    pub(crate) fn not_enabled(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::NOT_FOUND, "not_enabled", message)
    }

    /// A valid request that a setting or a quota rules out, on a route where 404 and 409 mean something else.
    pub(crate) fn against_policy(code: &'static str, message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::PRECONDITION_FAILED, code, message)
    }

    pub(crate) fn conflict(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::CONFLICT, "conflict", message)
    }

    pub(crate) fn already_initialized() -> ApiError {
        let message = "the tenant is already initialized";
        ApiError::new(StatusCode::CONFLICT, "already_initialized", message)
    }

    /// The body is larger than the bound.
    pub(crate) fn too_large() -> ApiError {
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "validation_error", "the body is too large")
    }

    /// The request timed out, and may have been applied.
    pub(crate) fn timed_out() -> ApiError {
        let message = "timed out; the write may have been applied";
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message)
    }

    pub(crate) fn not_ready(message: &'static str) -> ApiError {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message)
    }

    /// This instance gives up a request that was waiting.
    pub(crate) fn stopping() -> ApiError {
        ApiError::not_ready("the control-plane instance is shutting down or is no longer active")
    }

    /// An object store, or the brokers that have it, cannot be reached.
    pub(crate) fn store_unavailable(message: String) -> ApiError {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "store_unavailable", message)
    }

    pub(crate) fn internal() -> ApiError {
        let message = "internal error; see the felix-ctrl log";
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", message)
    }

    /// The error for a status that the HTTP layer chose by itself.
    pub(crate) fn of_status(status: StatusCode) -> ApiError {
        match status {
            StatusCode::NOT_FOUND => ApiError::not_found("there is no such route"),
            StatusCode::METHOD_NOT_ALLOWED => {
                ApiError::new(status, "validation_error", "the route does not support this method")
            }
            StatusCode::PAYLOAD_TOO_LARGE => ApiError::too_large(),
            status if status.is_client_error() => {
                ApiError::new(status, "validation_error", "the path or the query is not valid")
            }
            status => ApiError { status, ..ApiError::internal() },
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = self.status.into_response();
        response.extensions_mut().insert(self);
        response
    }
}

impl From<PathRejection> for ApiError {
    fn from(rejection: PathRejection) -> ApiError {
        ApiError::of_status(rejection.status())
    }
}

impl From<StoreError> for ApiError {
    fn from(e: StoreError) -> ApiError {
        let error = match e {
            StoreError::Unavailable(_) => {
                ApiError::not_ready("the store is unavailable; a write may have been applied")
            }
            _ => ApiError::internal(),
        };
        ApiError { store_failure: Some(std::sync::Arc::new(e)), ..error }
    }
}

impl From<StoreFailure> for ApiError {
    fn from(StoreFailure { kind, message }: StoreFailure) -> ApiError {
        match kind {
            StoreFailureKind::NotFound => ApiError::not_found(message),
            StoreFailureKind::Damaged | StoreFailureKind::Lost | StoreFailureKind::LogDamaged => {
                ApiError::new(StatusCode::CONFLICT, "damaged", message)
            }
            StoreFailureKind::Conflict => ApiError::conflict(message),
            StoreFailureKind::Unavailable => ApiError::store_unavailable(message),
        }
    }
}

impl From<MemberError> for ApiError {
    fn from(e: MemberError) -> ApiError {
        match e {
            MemberError::Unknown => ApiError::not_found(e.to_string()),
            MemberError::Refused(why) => ApiError::conflict(why),
            MemberError::Store(e) => e.into(),
        }
    }
}

impl From<WriteError> for ApiError {
    fn from(e: WriteError) -> ApiError {
        match e {
            WriteError::Busy => {
                ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "busy", WriteError::Busy.to_string())
            }
            WriteError::Store(e) => e.into(),
        }
    }
}

impl From<CatalogError> for ApiError {
    fn from(e: CatalogError) -> ApiError {
        match e {
            CatalogError::Write(e) => e.into(),
            CatalogError::Name(_) | CatalogError::Invalid(_) => ApiError::invalid(e.to_string()),
            CatalogError::Quota(why) => ApiError::new(StatusCode::CONFLICT, "quota_exceeded", why),
            CatalogError::NotFound(_) => ApiError::not_found(e.to_string()),
            CatalogError::Exists(_) | CatalogError::Differs(_) | CatalogError::Conflict(_) => {
                ApiError::conflict(e.to_string())
            }
        }
    }
}

impl From<RegistryError> for ApiError {
    fn from(e: RegistryError) -> ApiError {
        match e {
            RegistryError::Write(e) => e.into(),
            RegistryError::Name(_) | RegistryError::Invalid(_) => ApiError::invalid(e.to_string()),
            RegistryError::NotFound => ApiError::not_found(e.to_string()),
            RegistryError::Rejected(why, message) => ApiError::new(StatusCode::CONFLICT, why.code(), message),
            RegistryError::Conflict(_) | RegistryError::LacksFeature(_) | RegistryError::KafkaIdTaken(_) => {
                ApiError::conflict(e.to_string())
            }
        }
    }
}

impl From<Refusal> for ApiError {
    fn from(Refusal { code, message }: Refusal) -> ApiError {
        ApiError::new(
            if code.starts_with("unknown_") { StatusCode::NOT_FOUND } else { StatusCode::CONFLICT },
            code,
            message,
        )
    }
}

impl From<ApplyError> for ApiError {
    fn from(error: ApplyError) -> ApiError {
        match error {
            ApplyError::Write(error) => error.into(),
            ApplyError::Fenced => ApiError::not_ready("another instance has taken over"),
        }
    }
}

impl From<IdpError> for ApiError {
    fn from(error: IdpError) -> ApiError {
        let kind = if matches!(error, IdpError::Invalid(_)) {
            ApiError::unauthorized()
        } else {
            ApiError::not_ready("")
        };
        ApiError { message: error.to_string(), ..kind }
    }
}

impl From<SigningError> for ApiError {
    fn from(error: SigningError) -> ApiError {
        tracing::error!(%error, "cannot create a token or key");
        ApiError::internal()
    }
}
