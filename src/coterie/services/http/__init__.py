"""Services as HTTP: JSON over POST, streams, caching, an index page and OpenAPI. See docs/http.md."""
