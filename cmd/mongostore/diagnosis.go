package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"regexp"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/x/mongo/driver/description"
)

const (
	addressFix           = "start the server, or check the network and the address in the connection string"
	clientCertificateFix = "set tlsCertificateKeyFile to a certificate that has not expired and that the server trusts"
)

// serverDiagnosis says why the driver cannot use one server.
type serverDiagnosis struct {
	state, fix string
	isTLS      bool // a certificate was rejected; this cause takes priority over those of other servers
}

// serverSelectionExitError explains why the driver could not select any server of the topology.
func serverSelectionExitError(servers description.Topology) *exitError {
	switch {
	case servers.CompatibilityErr != nil:
		return &exitError{exitServerError, rootCauseText(servers.CompatibilityErr), "MongoDB 6.0 or newer is required"}
	case len(servers.Servers) == 0:
		return &exitError{exitServerError, "no server belongs to replica set " + servers.SetName, "correct replicaSet in the connection string, or remove it for a standalone or a router"}
	}
	var states []string
	cause := serverDiagnosis{fix: addressFix}
	for _, s := range servers.Servers {
		d := diagnoseServer(s, servers)
		states = append(states, s.Addr.String()+" "+d.state)
		if d.fix != addressFix && !cause.isTLS {
			cause = d
		}
	}
	detail := " (" + strings.Join(states, ", ") + ")"
	if !cause.isTLS && servers.Kind == description.TopologyKindReplicaSetNoPrimary && slices.ContainsFunc(servers.Servers, isDataMember) {
		return &exitError{exitServerError, "replica set " + servers.SetName + " has no primary" + detail, "start its members; a majority must be running, and reachable under these names"}
	}
	return &exitError{exitServerError, "no server is available" + detail, cause.fix}
}

func isDataMember(s description.Server) bool {
	return s.Kind == description.ServerKindRSSecondary || s.Kind == description.ServerKindRSMember
}

func diagnoseServer(s description.Server, servers description.Topology) serverDiagnosis {
	var dnsErr *net.DNSError
	switch {
	case errors.As(s.LastError, &dnsErr):
		fix := "check the host name and DNS"
		if servers.SetName != "" { // the driver connects to the names in the replica set's configuration, not to those in the URI
			fix += "; if the members' own names do not resolve here, as in Docker, add directConnection=true"
		}
		return serverDiagnosis{state: "cannot be resolved: " + dnsErr.Err, fix: fix}
	case s.LastError != nil && !errors.Is(s.LastError, context.Canceled): // a cancelled heartbeat says nothing about the server
		return diagnoseConnectionError(s.LastError)
	case s.Kind == description.ServerKindRSGhost:
		return serverDiagnosis{state: "is not yet a member of a replica set", fix: "run rs.initiate() on it"}
	case s.Kind != 0:
		return serverDiagnosis{state: "is a " + s.Kind.String(), fix: addressFix}
	case servers.Kind == description.TopologyKindSingle && servers.SetName != "":
		// For a direct connection, the driver reports a server that does not answer and one outside the named replica set in the same way.
		return serverDiagnosis{state: "does not answer or is not a member of replica set " + servers.SetName, fix: "check replicaSet and the address in the connection string"}
	}
	return serverDiagnosis{state: "is not responding", fix: addressFix}
}

func diagnoseConnectionError(err error) serverDiagnosis {
	if state, fix := diagnoseCertificateError(err); state != "" {
		return serverDiagnosis{state, fix, true}
	}
	var closed *closedError
	isClosed := errors.As(err, &closed)
	cause := rootCauseText(err)
	switch {
	case errors.As(err, new(tls.RecordHeaderError)), isClosed && closed.usesTLS && !closed.hasAnswered:
		return serverDiagnosis{state: "does not use TLS, or refused the connection: " + cause, fix: "check the port, or set tls=false and remove the other TLS options"}
	case isClosed && closed.usesTLS:
		return serverDiagnosis{state: "closed the TLS connection: " + cause, fix: "if it requires a client certificate, " + clientCertificateFix}
	case isClosed && !closed.hasAnswered:
		return serverDiagnosis{state: "closed the connection: " + cause, fix: "if it requires TLS, add tls=true; otherwise " + addressFix}
	case foreignReplyPattern.MatchString(cause):
		return serverDiagnosis{state: "is not MongoDB", fix: "check the host and port in the connection string"}
	}
	return serverDiagnosis{state: cause, fix: addressFix}
}

// foreignReplyPattern matches the driver's errors for a reply in another protocol.
var foreignReplyPattern = regexp.MustCompile(`message too large|malformed|cannot decode result`)

// diagnoseCertificateError returns empty strings if neither side has rejected the other's certificate.
func diagnoseCertificateError(err error) (state, fix string) {
	var invalid x509.CertificateInvalidError
	var alert *net.OpError
	cause := strings.TrimPrefix(rootCauseText(err), "x509: ")
	switch {
	case errors.As(err, new(x509.HostnameError)):
		return "failed verification, as its certificate is for another host: " + cause, "connect by a host name that the certificate lists"
	case errors.As(err, &invalid) && invalid.Reason == x509.Expired:
		return "failed verification, as its " + cause, "renew the certificate, or correct this machine's clock"
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return "failed verification, as its certificate is not trusted: " + cause, "set tlsCAFile to the certificate of the authority that signed it"
	case errors.As(err, &alert) && alert.Op == "remote error" && strings.Contains(cause, "certificate"):
		return "rejected the client certificate: " + cause, clientCertificateFix
	}
	return "", ""
}

func rootCauseText(err error) string {
	for {
		cause := errors.Unwrap(err)
		if cause == nil {
			return err.Error()
		}
		err = cause
	}
}
