package cron_test

import (
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// searchTempDirForZones makes time.LoadLocation find the files of updatedZone. Package time reads ZONEINFO only once, but reads a zone's
// file at each call.
func searchTempDirForZones() {
	if err := os.Setenv("ZONEINFO", os.TempDir()); err != nil {
		panic(err)
	}
}

// encodeZone returns a TZif file for a zone with a constant offset.
func encodeZone(offset time.Duration) []byte {
	data := append([]byte("TZif"), make([]byte, 16)...)
	for _, n := range []int32{0, 0, 0, 0, 1, 4, int32(offset / time.Second)} { // the counts of the header, and the one type of time
		data = binary.BigEndian.AppendUint32(data, uint32(n))
	}
	return append(data, "\x00\x00TST\x00"...)
}

// updatedZone is a schedule in a zone of its own, whose data the test replaces. Its clock starts on 2024-01-01 at 00:00 UTC.
type updatedZone struct {
	*calendar
	t     *testing.T
	clock *mongostoretest.Clock
	runs  *mongo.Collection
	path  string
}

func newUpdatedZone(t *testing.T, offset time.Duration) *updatedZone {
	client, db := emptyDatabase(t)
	z := &updatedZone{t: t, clock: new(mongostoretest.Clock), runs: client.Database(db).Collection("flow_executions")}
	file, err := os.CreateTemp("", "zone")
	require.NoError(t, err)
	require.NoError(t, file.Close())
	t.Cleanup(func() { _ = os.Remove(file.Name()) })
	z.path = file.Name()
	z.calendar = newCalendar(t, client, db, z.clock)
	z.install(offset)
	return z
}

func (z *updatedZone) install(offset time.Duration) {
	require.NoError(z.t, os.WriteFile(z.path, encodeZone(offset), 0o600))
}

func (z *updatedZone) set(spec cron.Spec) {
	spec.Zone = filepath.Base(z.path)
	require.NoError(z.t, z.Set(z.t.Context(), "acme", spec))
}

const dayAndTime = "01-02 15:04"

func (z *updatedZone) runUntil(at string) {
	end, err := time.Parse("2006-"+dayAndTime, "2024-"+at)
	require.NoError(z.t, err)
	z.clock.RunFor(z.t, end.Sub(z.clock.Now()), z.e)
}

// removeWallTime leaves the schedule as older ones are stored.
func (z *updatedZone) removeWallTime() {
	rename := bson.M{"$replaceAll": bson.M{"input": "$data", "find": "after_local", "replacement": "unknown"}}
	_, err := z.runs.UpdateByID(z.t.Context(), acmeSchedule, bson.A{bson.M{"$set": bson.M{"data": rename}}})
	require.NoError(z.t, err)
}

func (z *updatedZone) requireRuns(want ...string) {
	z.t.Helper()
	var got []string
	for run, err := range z.e.Store().All(z.t.Context(), mongostore.ListOptions{DefinitionID: "report"}) {
		require.NoError(z.t, err)
		at, err := time.Parse(time.RFC3339, run.ID[len("report/acme@"):])
		require.NoError(z.t, err)
		got = append(got, at.Format(dayAndTime))
	}
	require.Equal(z.t, want, got)
}

// Midnight is at 18:00 UTC in the east, and at 19:00 UTC in the west.
const (
	east = 6 * time.Hour
	west = 5 * time.Hour
)

type zoneUpdate struct {
	cron      string
	from, to  time.Duration
	at, until string
	runs      []string
}

func (u zoneUpdate) run(t *testing.T, variant string, afterUpdate func(*updatedZone)) {
	t.Run(fmt.Sprint(u.cron, " from ", u.from, " to ", u.to, " at ", u.at, variant), func(t *testing.T) {
		t.Parallel()
		z := newUpdatedZone(t, u.from)
		z.set(cron.Spec{Cron: u.cron})
		z.runUntil(u.at)
		z.install(u.to)
		afterUpdate(z)
		z.runUntil(u.until)
		z.requireRuns(u.runs...)
	})
}

var sparseUpdates = []zoneUpdate{
	{"@monthly", east, west, "01-31 12:00", "03-02 00:00", []string{"01-31 19:00", "02-29 19:00"}},
	{"@monthly", east, west, "01-31 18:30", "03-02 00:00", []string{"01-31 18:00", "02-29 19:00"}},
	{"@monthly", east, west, "01-31 20:00", "03-02 00:00", []string{"01-31 18:00", "02-29 19:00"}},
	{"@monthly", west, east, "01-31 12:00", "03-02 00:00", []string{"01-31 19:00", "02-29 18:00"}},
	{"@monthly", west, east, "01-31 18:30", "03-02 00:00", []string{"01-31 19:00", "02-29 18:00"}},
	{"@monthly", west, east, "01-31 20:00", "04-02 00:00", []string{"01-31 19:00", "02-29 19:00", "03-31 18:00"}},
	{"@daily", east, west, "01-01 12:00", "01-03 00:00", []string{"01-01 19:00", "01-02 19:00"}},
	{"@daily", east, west, "01-01 18:30", "01-03 00:00", []string{"01-01 18:00", "01-02 19:00"}},
	{"@daily", west, east, "01-01 18:30", "01-03 00:00", []string{"01-01 19:00", "01-02 18:00"}},
	{"@hourly", east, west, "01-01 01:30", "01-01 04:30", []string{"01-01 01:00", "01-01 02:00", "01-01 03:00", "01-01 04:00"}},
	{"@hourly", west, east, "01-01 01:30", "01-01 04:30", []string{"01-01 01:00", "01-01 02:00", "01-01 03:00", "01-01 04:00"}},
}

func TestUpdateOfZoneDataRepeatsAndSkipsNoRun(t *testing.T) {
	t.Parallel()
	for _, u := range sparseUpdates[:mongotest.Scale(t, len(sparseUpdates), 1)] {
		u.run(t, "", func(*updatedZone) {})
		u.run(t, " without a stored wall time", (*updatedZone).removeWallTime)
	}
}

// The new instant of one time is the old instant of another.
func TestUpdateOfZoneDataKeepsCloseTimesApart(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	for _, u := range []zoneUpdate{
		{"0 0,1 * * *", east, west, "01-01 12:00", "01-02 19:30", []string{"01-01 19:00", "01-01 20:00", "01-02 19:00"}},
		{"0 0,1 * * *", east, west, "01-01 18:30", "01-02 19:30", []string{"01-01 18:00", "01-01 20:00", "01-02 19:00"}},
		{"0 0,1 * * *", west, east, "01-01 12:00", "01-02 18:30", []string{"01-01 19:00", "01-01 20:00", "01-02 18:00"}},
		{"0 0,1 * * *", west, east, "01-01 19:30", "01-02 18:30", []string{"01-01 19:00", "01-01 20:00", "01-02 18:00"}},
		{"*/20 0 * * *", west, east, "01-01 18:30", "01-02 18:10", []string{"01-01 19:00", "01-01 19:20", "01-01 19:40", "01-02 18:00"}},
	} {
		u.run(t, "", func(*updatedZone) {})
	}
}

func TestEditBetweenTheOldAndTheNewInstantRepeatsAndSkipsNoRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	for _, u := range []zoneUpdate{
		{"@daily", east, west, "01-01 18:30", "01-03 00:00", []string{"01-01 18:00", "01-02 19:00"}},
		{"@daily", west, east, "01-01 18:30", "01-03 00:00", []string{"01-01 19:00", "01-02 18:00"}},
	} {
		u.run(t, "", func(z *updatedZone) { z.set(cron.Spec{Cron: "0 0 * 1 *"}) })
	}
}

// Each bit of turns chooses the data of the engine that works for the next period.
func TestEnginesWithDifferentZoneDataStartEachTimeOnce(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	for turns := range 16 {
		t.Run(fmt.Sprintf("%04b", turns), func(t *testing.T) {
			t.Parallel()
			z := newUpdatedZone(t, east)
			z.set(cron.Spec{Cron: "0 0,1 * * *"})
			for day := 1; day <= 2; day++ {
				for i, until := range []string{"17:30", "18:30", "19:30", "21:00"} {
					z.install([]time.Duration{east, west}[turns>>i&1])
					z.runUntil(fmt.Sprintf("01-%02d %s", day, until))
				}
				runs, err := z.runs.CountDocuments(t.Context(), bson.M{"definition_id": "report"})
				require.NoError(t, err)
				require.EqualValues(t, 2*day, runs)
			}
		})
	}
}
