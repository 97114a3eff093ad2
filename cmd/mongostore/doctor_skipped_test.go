package main

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestDoctorOmitsChecksOfAbsentStore(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	s := newFixture(t, mongotest.ReplicaSet(t))
	s.setUpOutbox(t)
	require.Equal(t,
		[]string{"clocks", "database", "majority", "outbox-setup", "outbox-work", "pipelines", "process-clocks", "rights", "server", "version"},
		passedChecks(s.doctorReport(t, "", exitOK)))
	s.setUpStore(t, mongostore.Config{})
	require.NoError(t, s.coll("outbox_deliveries").Drop(t.Context()))
	require.Equal(t, []string{
		"clocks", "database", "forgotten", "majority", "pipelines", "process-clocks", "rights", "server", "settings", "setup", "version", "work",
	}, passedChecks(s.doctorReport(t, "", exitOK)))
}

func TestDoctorSkipsChecksOfUnusableData(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "a variant")
	server := mongotest.Standalone(t)
	s := newFixture(t, server)
	s.setUpStore(t, mongostore.Config{})
	_, err := s.coll("counters").UpdateByID(t.Context(), "settings", bson.M{"$set": bson.M{"relay_kinds": 7}})
	require.NoError(t, err)
	require.Contains(t, s.doctorReport(t, "", exitOK)["settings note"], "check skipped")
	for check, field := range map[string]string{"version": "\x02version\x00", "clocks": "\x09localTime\x00"} {
		s.uri = startRewritingProxy(t, server.Addr(t), field, field[:1]+"_"+field[2:])
		require.Contains(t, s.doctorReport(t, "", exitOK)[check+" note"], "check skipped", check)
	}
}
