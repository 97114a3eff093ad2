package causes_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/base/causes"
)

func TestGroupJoinsTextsWithOneCause(t *testing.T) {
	t.Parallel()
	for group, texts := range map[string][]string{
		"read tcp *:*->*:*: read: connection reset by peer": {
			"read tcp 10.0.0.5:51234->10.0.0.7:443: read: connection reset by peer",
			"read tcp [::1]:400->[fe80::1%eth0]:443: read: connection reset by peer",
		},
		"dial tcp mail.example:*: i/o timeout": {"dial tcp mail.example:25: i/o timeout", "dial tcp mail.example:587: i/o timeout"},
		`Post "http://pay:*/orders/*": EOF`:    {`Post "http://pay:80/orders/7": EOF`, `Post "http://pay:8080/orders/12345": EOF`},
		"order-* not found":                    {"order-7 not found", "order-1044 not found", "order-550e8400-e29b-41d4-a716-446655440000 not found"},
		"order * not found":                    {"order 7 not found", "order 12345 not found", "order 65a1f0c2e4b0aabbccddeeff not found"},
		"429: request req_* retry after *":     {"429: request req_8aZq3kLm0PxYwT retry after 1.5s", "429: request req_011CXk2m9 retry after 1m30s"},
		"token expired at *":                   {"token expired at 2026-01-31T10:00:00Z", "token expired at 2026-02-01 09:14:07.123 +0100", "token expired at 1769853600"},
		"locked until * * GMT":                 {"locked until Sat, 31 Jan 2026 10:00:00 GMT", "locked until Sun, 1 Feb 2026 11:30:59 GMT"},
		"550 no mailbox *":                     {"550 no mailbox bob@example.com", "550 no mailbox a.b+c@mail.example.org"},
		`{"user_id": *}`:                       {`{"user_id": 3}`, `{"user_id": 31}`},
		"StatusCode: 403, RequestID: *, HostID: *, api error": {
			"StatusCode: 403, RequestID: 4442587FB7D0A2F9, HostID: eftixk72aD6Ap51TnqcoF8eFidJG9Z/2mkiDFu8yU9+abc/XY=, api error",
			"StatusCode: 403, RequestID: TXKQWPZNBRHGDMVC, HostID: Uuag1LuByRx9e6j5Onimru9pO4ZVKnJ2Qz7/C1NPcfTWAtRPfTaOFg==, api error",
		},
		"No such customer: 'cus_*'":   {"No such customer: 'cus_NffrFeUfNVbHib'", "No such customer: 'cus_9s6XKzkNRiz8i3'"},
		"connection(db:*[-*]) EOF":    {"connection(db:27017[-12]) EOF", "connection(db:27018[-345]) EOF"},
		"Key (id)=(*) already exists": {"Key (id)=(17) already exists", "Key (id)=(12345) already exists"},
		"Duplicate entry '*'":         {"Duplicate entry '17'", "Duplicate entry '12345'"},
		"GOAWAY; LastStreamID=*":      {"GOAWAY; LastStreamID=19", "GOAWAY; LastStreamID=1999"},
		`Get "/items?page=*": EOF`:    {`Get "/items?page=3": EOF`, `Get "/items?page=14": EOF`},
		"retry after *":               {"retry after 1 second", "retry after 20 seconds"},
		"at * UTC *":                  {"at 2026-01-31 10:00:00.123 +0000 UTC m=+12.000123456", "at 2026-01-31 10:00:05.1 +0000 UTC m=+345.100123456"},
		"at * * UTC *":                {"at Sat Jan 31 10:00:00 UTC 2026", "at Sun Feb  1 10:00:01 UTC 2026"},
	} {
		for _, text := range texts {
			require.Equal(t, group, causes.Group(text), text)
			require.True(t, causes.Matches(text, group), text)
		}
		require.Equal(t, group, causes.Group(group))
	}
}

func TestGroupKeepsWhatTellsCausesApart(t *testing.T) {
	t.Parallel()
	for _, text := range []string{
		"", "503 Service Unavailable", "unexpected status 404", "HTTP/1.1 502 Bad Gateway", "error code 11000", "E11000 duplicate key",
		"ERROR: deadlock (SQLSTATE 40001)", "Error 1062: duplicate entry", "x509: certificate signed by unknown authority",
		"cannot unmarshal string into int64", "exit status 137", "panic at charge.go:42", "\xff is byte 1",
		"ORA-00001", "HTTP-503", "websocket: close 1006", "AADSTS700016", "(Location40573)", "HRESULT 0x80070005", "SQLSTATE[23505]",
		"create invoice: 401", "invalid 404", "ApiError 21211", `{"errorCode":40001}`, `{"error_code": 40001}`, "code = 1001", "error -32601",
		"api error EC2ThrottledException", "InvalidS3ObjectException", "panic in main.uploadToS3Bucket", "FAILED_PRECONDITION", "ERR_UNAUTHENTICATED",
	} {
		require.Equal(t, text, causes.Group(text))
	}
}

func TestMatches(t *testing.T) {
	t.Parallel()
	const text = "dial tcp 10.0.0.7:25: connection refused"
	for pattern, want := range map[string]bool{"refused": true, "10.0.0.7": true, "tcp *:*: conn": true, "10.0.0.8": false, ".*": false, "reset": false} {
		require.Equal(t, want, causes.Matches(text, pattern), pattern)
	}
}
