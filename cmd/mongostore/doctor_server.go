package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
)

func checkPrimaryReachable(ctx context.Context, x *checkup) error {
	err := x.client.Ping(ctx, readpref.Primary())
	if err == nil {
		var server mongox.ServerInfo
		server, err = mongox.Hello(ctx, x.client)
		x.isRouter = server.Router
	}
	x.skipRemainingChecks = err != nil
	if err != nil {
		return err
	}
	return x.checkMemberIsPrimary(ctx)
}

// checkMemberIsPrimary reports a problem if the server is not the primary. A successful ping does not rule that out, because with
// directConnection=true the driver ignores the read preference.
func (x *checkup) checkMemberIsPrimary(ctx context.Context) error {
	reply, err := x.runAdminCommand(ctx, "hello")
	if err != nil {
		return err
	}
	if isPrimary, known := reply.Lookup("isWritablePrimary").BooleanOK(); isPrimary || !known {
		return nil
	}
	fix := "initiate the replica set, or start a majority of its members: this one knows of no primary"
	if primary := rawbson.String(reply.Lookup("primary")); primary != "" {
		fix = "remove directConnection from the connection string, or connect to the primary, " + primary
	}
	x.addFinding(severityBad, "this member is not the primary, so it rejects writes, and its data may be out of date", fix)
	x.isSecondary, _ = reply.Lookup("secondary").BooleanOK()
	x.skipRemainingChecks = !x.isSecondary // an arbiter or a recovering member rejects reads too
	return nil
}

func (x *checkup) runAdminCommand(ctx context.Context, command string, fields ...bson.E) (bson.Raw, error) {
	return x.client.Database("admin").RunCommand(ctx, append(bson.D{{Key: command, Value: 1}}, fields...)).Raw()
}

func checkServerVersion(ctx context.Context, x *checkup) error {
	info, err := x.runAdminCommand(ctx, "buildInfo")
	if err != nil {
		return err
	}
	version, _ := info.Lookup("version").StringValueOK()
	major, _, _ := strings.Cut(version, ".")
	const minMajorVersion = 6
	if n, err := strconv.Atoi(major); err != nil {
		x.skipCheck("the server does not report its version", "make sure that it runs MongoDB 6.0 or newer")
	} else if n < minMajorVersion {
		problem := "the server runs MongoDB " + version + ", which is not supported: Requeue and DueTimers need $sortArray, which 5.0 lacks"
		x.addFinding(severityBad, problem, "upgrade to 6.0 or newer")
	}
	return nil
}

// maxClockSkew is the largest clock difference that doctor accepts. Skew makes leases seem to expire early,
// so the limit is a quarter of the default lease duration.
const maxClockSkew = 7500 * time.Millisecond

const clockSkewAdvice = "synchronize all machines with NTP: leases depend on the clocks, so two relays may process one execution at once"

func checkLocalClock(ctx context.Context, x *checkup) error {
	sentAt := x.now()
	reply, err := x.runAdminCommand(ctx, "hello")
	if err != nil {
		return err
	}
	receivedAt := x.now()
	at, known := reply.Lookup("localTime").DateTimeOK()
	ahead := sentAt.Add(receivedAt.Sub(sentAt) / 2).Sub(time.UnixMilli(at)).Round(time.Second / 10)
	if !known {
		x.skipCheck("the server does not report its time", clockSkewAdvice)
	} else if ahead.Abs() > maxClockSkew {
		direction := "ahead of"
		if ahead < 0 {
			direction = "behind"
		}
		x.addFinding(severityBad, fmt.Sprintf("this machine's clock is %s %s the server's", ahead.Abs(), direction), clockSkewAdvice)
	}
	return nil
}

// login is the authInfo of the connectionStatus reply.
type login struct {
	Users      []bson.Raw  `bson:"authenticatedUsers"`
	Privileges []privilege `bson:"authenticatedUserPrivileges"`
}

func (x *checkup) readLogin(ctx context.Context) (login, error) {
	var status struct {
		Login login `bson:"authInfo"`
	}
	reply, err := x.runAdminCommand(ctx, "connectionStatus", bson.E{Key: "showPrivileges", Value: true})
	if err == nil {
		err = bson.Unmarshal(reply, &status)
	}
	return status.Login, err
}

func checkPrivileges(ctx context.Context, x *checkup) error {
	x.skipRemainingChecks = x.seesNoStore()
	user, err := x.readLogin(ctx)
	if err != nil || len(user.Users) == 0 {
		return err // no user is logged in, yet the previous check could see a store, so the server has no access control
	}
	var lacking []string
	canRead := true
	canWrite := false
	for _, coll := range x.requiredCollections() {
		for _, action := range []string{"find", "insert", "update", "remove"} {
			has := slices.ContainsFunc(user.Privileges, func(p privilege) bool { return p.allows(x.dbName, coll, action) })
			if !has {
				lacking = append(lacking, action+" on "+coll)
			}
			canRead = canRead && (has || action != "find")
			canWrite = canWrite || has && action != "find"
		}
	}
	switch {
	case len(lacking) == 0:
	case canRead && !canWrite:
		x.addFinding(severityNote, "this user is read-only, which is enough for inspection",
			"applications, and commands that change data, need the write privileges in docs/privileges.md#privileges")
	default:
		x.addFinding(severityBad, "this user lacks "+strings.Join(lacking, ", "), grantAdvice)
	}
	return nil
}

// privilege is an element of authenticatedUserPrivileges in the connectionStatus reply.
type privilege struct {
	Resource struct {
		DB          *string `bson:"db"`
		Collection  *string `bson:"collection"`
		AnyResource bool    `bson:"anyResource"`
	} `bson:"resource"`
	Actions []string `bson:"actions"`
}

func (p privilege) allows(db, coll, action string) bool {
	matches := func(have *string, want string) bool { return have != nil && (*have == "" || *have == want) }
	return slices.Contains(p.Actions, action) && (p.Resource.AnyResource || matches(p.Resource.DB, db) && matches(p.Resource.Collection, coll))
}

// probeTimeout limits a command that a healthy server answers at once. Several of doctor's messages hard-code it as "5 s".
const probeTimeout = 5 * time.Second

// checkMajorityWrites sends a no-op update to test whether a majority of the replica set acknowledges writes.
func checkMajorityWrites(ctx context.Context, x *checkup) error {
	if x.isSecondary { // the check "server" has already reported that this member rejects writes
		return errNotApplicable
	}
	check := checkMajorityOfReplicaSet
	if x.isRouter {
		check = checkMajorityOfEachShard
	}
	err := check(ctx, x)
	if mongox.HasCode(err, mongox.CodeUnauthorized) {
		x.skipCheck(x.toExitError(err).problem, writeRoleAdvice)
		return nil
	}
	return err
}

// checkPipelineUpdates sends a no-op update with a pipeline. If the server accepts no update at all, the check "majority" says why.
func checkPipelineUpdates(ctx context.Context, x *checkup) error {
	if x.isSecondary {
		return errNotApplicable
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	err := mongox.CheckPipelineUpdates(ctx, x.database.Collection(x.probedCollection()))
	switch {
	case errors.Is(err, mongox.ErrNoPipelineUpdates):
		x.addFinding(severityBad, "work that fails or crashes never continues, because "+err.Error(),
			mongox.UseMongoDB+"; see docs/servers.md#tested-versions")
	case mongox.HasCode(err, mongox.CodeUnauthorized):
		x.skipCheck(x.toExitError(err).problem, writeRoleAdvice)
	case err != nil:
		return errNotApplicable
	}
	return nil
}

func checkMajorityOfReplicaSet(ctx context.Context, x *checkup) error {
	unreachable := x.unreachableMembers(ctx)
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	coll := x.database.Collection(x.probedCollection(), options.Collection().SetWriteConcern(writeconcern.Majority()))
	matchNothing := bson.D{{Key: "_id", Value: ""}}
	_, err := coll.UpdateOne(ctx, matchNothing, bson.D{{Key: "$set", Value: bson.D{{Key: "version", Value: 0}}}})
	detail := ""
	if len(unreachable) > 0 {
		detail = " (unreachable: " + strings.Join(unreachable, ", ") + ")"
	}
	switch {
	case mongo.IsTimeout(err):
		x.addFinding(severityBad, "a majority of the replica set did not acknowledge a write within 5 s"+detail+", so every commit hangs",
			"start the unreachable members, and check the replication lag of the others")
		return nil
	case err == nil && detail != "":
		x.addFinding(severityNote, "some replica set members are down"+detail, "start them: writes fail without a majority")
	}
	return err
}

// unreachableMembers returns the replica set members that replSetGetStatus reports as unhealthy.
func (x *checkup) unreachableMembers(ctx context.Context) (names []string) {
	status, err := x.runAdminCommand(ctx, "replSetGetStatus")
	if err != nil {
		return nil // the user lacks the privilege, or the server is a standalone; the caller's test write still works
	}
	for _, m := range rawbson.ArrayValues(status.Lookup("members")) {
		member, _ := m.DocumentOK()
		if health, ok := member.Lookup("health").AsFloat64OK(); ok && health == 0 {
			names = append(names, rawbson.String(member.Lookup("name")))
		}
	}
	return names
}
