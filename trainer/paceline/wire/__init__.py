"""The wire protocol: binary frames between workers and servers, over TCP with TLS 1.3 unless transport is Insecure."""
