package surface

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/mongo"
)

// The files with a suite's facts are named after its database, with these suffixes.
const (
	CommandSuffix = "-command.txt"
	MonitorSuffix = "-monitor.txt"
)

// Suite records the command and the monitor on one database of package stored. Each needs a fresh copy.
type Suite struct {
	Database string // the name of its dump
	Command  func(ctx context.Context, program, uri string, db *mongo.Database) ([]string, error)
	Monitor  func(ctx context.Context, db *mongo.Database) ([]string, error)
}

// Suites lists all suites.
var Suites = []Suite{
	{"incident", Command, Monitor},
	{"controls", commandWith(controlsCommandLines), controlsMonitor},
	{"flow", commandWith(flowCommandLines), flowMonitor},
	{"features", commandWith(FeatureCommandLines), featuresMonitor},
	{"sagas", commandWith(SagaCommandLines), sagasMonitor},
	{"recovery", recoveryCommand, recoveryMonitor},
	{"guards", guardsCommand, guardsMonitor},
}
