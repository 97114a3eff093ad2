package main

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/outbox"
)

// roleFixture is a database with both stores and a queue, on a server with authentication. The embedded fixture
// is that of the root user.
type roleFixture struct {
	*storeFixture
	server *mongotest.Server
	role   mongotest.Role
	events *outbox.Store
}

func newRoleFixture(t *testing.T, server *mongotest.Server) *roleFixture {
	t.Helper()
	root := newFixture(t, server)
	s := &roleFixture{&storeFixture{root, root.setUpStore(t, mongostore.Config{})}, server, mongotest.DocumentedRole(t), root.setUpOutbox(t)}
	engine := storetest.NewEngine(t, s.store, flow.Options{})
	require.NoError(t, engine.Setup(t.Context()))
	return s
}

// userOf returns the fixture of a user who has the documented actions on the given collections.
func (s *roleFixture) userOf(t *testing.T, collections ...[]string) *fixture {
	t.Helper()
	uri := s.server.UserURI(t, s.db.Name(), slices.Concat(collections...), s.role.Actions)
	client := mongotest.Connect(t, uri)
	return &fixture{uri: uri, client: client, db: client.Database(s.db.Name())}
}

// application returns the fixture of a user who has the whole documented role.
func (s *roleFixture) application(t *testing.T) *fixture {
	t.Helper()
	return s.userOf(t, s.role.Executions, s.role.Outbox, s.role.Flow)
}

// claimedDeliveries publishes events for the handler "mailer", and claims them.
func (s *roleFixture) claimedDeliveries(t *testing.T, ids ...string) []*outbox.Delivery {
	t.Helper()
	publish(t, s.events, "", ids...)
	claimed, err := s.events.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}, Limit: len(ids), LeaseFor: time.Hour})
	require.NoError(t, err)
	require.Len(t, claimed, len(ids))
	return claimed
}

func (s *roleFixture) deadDeliveries(t *testing.T, ids ...string) {
	t.Helper()
	for _, d := range s.claimedDeliveries(t, ids...) {
		require.NoError(t, s.events.Bury(t.Context(), d, errors.New("no such mailbox")))
	}
}

// doctorReport runs doctor, and maps "CHECK LEVEL" to the problems and fixes of those findings.
func (s *fixture) doctorReport(t *testing.T, flags string, code int) map[string]string {
	t.Helper()
	report := map[string]string{}
	for _, f := range s.requireRun(t, "doctor -json "+flags, code).jsonLines(t) {
		problem, _ := f["what"].(string)
		fix, _ := f["do"].(string)
		report[f["check"].(string)+" "+f["level"].(string)] += problem + ": " + fix + "\n"
	}
	return report
}

// passedChecks returns the sorted names of the checks that a report calls ok.
func passedChecks(report map[string]string) (names []string) {
	for key := range report {
		if name, isOK := strings.CutSuffix(key, " ok"); isOK {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}
