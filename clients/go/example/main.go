// Lists the projects, deploys the current directory, waits for it, and follows its logs.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"time"

	"dray"
	apiv1 "dray/api/v1"
)

func main() {
	ctx := context.Background()
	client, err := dray.Connect("") // the current context
	check(err)
	defer client.Close()

	list, err := client.ListProjects(ctx, &apiv1.ListProjectsRequest{})
	check(err)
	for _, project := range list.Projects {
		fmt.Println("project", project.Name)
	}

	files, err := dray.ReadFiles(".")
	check(err)
	applied, err := client.ApplyCompose(ctx, &apiv1.ApplyComposeRequest{Files: files})
	check(err)
	for _, warning := range applied.Header.Warnings {
		log.Println("warning:", warning)
	}

	deadline, cancel := context.WithTimeout(ctx, 5*time.Minute)
	defer cancel()
	check(client.Wait(deadline, applied))
	fmt.Println(applied.Project, "has converged")

	query := &apiv1.LogQuery{Project: applied.Project, Follow: true}
	logs, err := client.StreamLogs(ctx, &apiv1.StreamLogsRequest{Query: query})
	check(err)
	for {
		batch, err := logs.Recv()
		if err == io.EOF {
			return
		}
		check(err)
		for _, line := range batch.Lines {
			fmt.Printf("%s | %s\n", line.Slot.GetService(), line.Line)
		}
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
